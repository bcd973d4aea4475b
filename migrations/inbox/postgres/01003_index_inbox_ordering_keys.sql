-- +goose NO TRANSACTION
-- +goose Up

-- Builds the indexes for ordering keys without blocking deliveries. The previous migration creates them only on small
-- tables. If this migration is interrupted, run it again.

-- An interrupted build leaves an invalid index, which IF NOT EXISTS would accept. New deliveries queue behind a waiting
-- DROP INDEX, so it gives up quickly and retries.
-- +goose StatementBegin
DO $migration$
DECLARE
  invalid regclass;
BEGIN
  FOR invalid IN SELECT indexrelid FROM pg_catalog.pg_index
    JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
    WHERE NOT indisvalid AND attname = 'ordering_key' AND indrelid = 'idempotency_keys_inbox'::regclass
  LOOP
    IF EXISTS (SELECT FROM pg_catalog.pg_stat_progress_create_index WHERE index_relid = invalid AND datname = current_database()) THEN
      RAISE EXCEPTION 'another session is still building the index %: run this migration again when it has finished', invalid;
    END IF;
    LOCK TABLE idempotency_keys_inbox IN SHARE UPDATE EXCLUSIVE MODE; -- Cancels an autovacuum, and blocks no delivery.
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

CREATE INDEX CONCURRENTLY IF NOT EXISTS idx_idempotency_keys_inbox_order
  ON idempotency_keys_inbox (ordering_key, source, ordering_position, event_id) WHERE ordering_position IS NOT NULL;

CREATE INDEX CONCURRENTLY IF NOT EXISTS idx_idempotency_keys_inbox_running
  ON idempotency_keys_inbox (ordering_key, running, source) WHERE ordering_key IS NOT NULL AND running;

-- +goose Down

-- The indexes stay, because the previous migration may have created them.
