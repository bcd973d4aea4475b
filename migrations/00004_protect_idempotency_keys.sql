-- +goose Up

-- On Supabase and Neon, default privileges open new tables to the roles of an HTTP API, whose clients could then read
-- responses and delete keys. This revokes the privileges of those roles. Elsewhere it changes nothing.
-- +goose StatementBegin
DO $protect$
DECLARE
  exposed record;
BEGIN
  FOR exposed IN
    WITH own AS ( -- The column tells the library's table from an application's with the same name.
      SELECT attrelid AS oid FROM (VALUES
        ('idempotency_keys', 'payload_digest'),
        ('idempotency_keys_failures', 'last_at'),
        ('idempotency_keys_inbox', 'body_hash'),
        ('idempotency_goose_version', 'version_id'),
        ('idempotency_goose_version_inbox', 'version_id')
      ) AS tables (name, known_column)
      JOIN pg_catalog.pg_attribute ON attrelid = pg_catalog.to_regclass(name) AND attname = known_column)
    SELECT DISTINCT c.oid::regclass AS name, c.relowner, r.rolname
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid,
      pg_catalog.aclexplode(c.relacl || a.attacl) AS granted JOIN pg_catalog.pg_roles r ON r.oid = granted.grantee
    WHERE c.oid IN (SELECT oid FROM own UNION SELECT inhrelid FROM pg_catalog.pg_inherits JOIN own ON own.oid = inhparent)
      AND r.rolname IN ('anon', 'anonymous', 'authenticated') AND r.oid <> c.relowner
  LOOP
    IF NOT pg_catalog.pg_has_role(exposed.relowner, 'USAGE') THEN
      RAISE insufficient_privilege USING MESSAGE =
        format('the role %I of an HTTP API has access to %s, which only its owner can revoke', exposed.rolname, exposed.name);
    END IF;
    PERFORM pg_catalog.pg_advisory_xact_lock(8295383109394550928); -- Concurrent changes of one table's privileges fail.
    EXECUTE format('REVOKE ALL ON %s FROM %I', exposed.name, exposed.rolname);
  END LOOP;
END $protect$;
-- +goose StatementEnd

-- +goose Down

-- The privileges stay revoked.
