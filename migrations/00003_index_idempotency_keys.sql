-- +goose NO TRANSACTION
-- +goose Up

-- Builds the sweeper's index on expires_at without blocking deliveries. The previous migration creates that index only
-- on small tables. If this migration is interrupted, run it again.

-- PostgreSQL builds an index concurrently only on one partition at a time, so this file has to match the table.
-- +goose StatementBegin
DO $migration$
DECLARE
  expected constant integer := 0;
  actual constant integer := (SELECT count(*) FROM pg_catalog.pg_partition_tree('idempotency_keys'::regclass) WHERE isleaf);
BEGIN
  IF actual <> expected THEN
    RAISE EXCEPTION 'the table has % partitions, but this migration is for %: delete the exported file and run '
      '"idempotency migrate export DIR --partitions %"; if it was not exported, run "idempotency migrate up" once',
      actual, expected, actual;
  END IF;
END $migration$;
-- +goose StatementEnd

-- An interrupted build leaves an invalid index, which IF NOT EXISTS would accept. New deliveries queue behind a waiting
-- DROP INDEX, so it gives up quickly and retries.
-- +goose StatementBegin
DO $migration$
DECLARE
  invalid regclass;
BEGIN
  FOR invalid IN SELECT indexrelid FROM pg_catalog.pg_index
    JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
    WHERE NOT indisvalid AND attname = 'expires_at' AND (indrelid = 'idempotency_keys'::regclass
      OR indrelid IN (SELECT relid FROM pg_catalog.pg_partition_tree('idempotency_keys'::regclass)))
  LOOP
    IF EXISTS (SELECT FROM pg_catalog.pg_stat_progress_create_index WHERE index_relid = invalid AND datname = current_database()) THEN
      RAISE EXCEPTION 'another session is still building the index %: run this migration again when it has finished', invalid;
    END IF;
    LOCK TABLE idempotency_keys IN SHARE UPDATE EXCLUSIVE MODE; -- Cancels an autovacuum, and blocks no delivery.
    SET LOCAL lock_timeout = '50ms';
    LOOP
      BEGIN
        EXECUTE format('DROP INDEX IF EXISTS %s', invalid);
        EXIT;
      EXCEPTION WHEN lock_not_available THEN
        PERFORM pg_catalog.pg_sleep(0.2);
      END;
    END LOOP;
  END LOOP;
END $migration$;
-- +goose StatementEnd

CREATE INDEX CONCURRENTLY IF NOT EXISTS idx_idempotency_keys_expires_at ON idempotency_keys (expires_at, claimed_at);

-- +goose Down

-- The index stays, because the previous migration may have created it.
