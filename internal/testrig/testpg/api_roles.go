package testpg

// LikeSupabase gives the roles of an HTTP API every privilege on the tables that are created afterwards in the schema public.
// Roles belong to the server, so tests share them, and never drop them.
const LikeSupabase = `DO $$ DECLARE name text; BEGIN
  FOREACH name IN ARRAY '{anon, anonymous, authenticated, service_role}'::text[] LOOP
    BEGIN
      EXECUTE 'CREATE ROLE ' || name;
    EXCEPTION WHEN duplicate_object OR unique_violation THEN
    END;
    EXECUTE 'ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO ' || name;
    EXECUTE 'ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON SEQUENCES TO ' || name;
  END LOOP;
END $$`
