-- +goose Up

-- Adds the columns for ordering keys. New deliveries queue behind a waiting ALTER TABLE, so it gives up quickly and retries.
-- If a transaction or a backup keeps the table for 15 seconds, this migration fails with "lock timeout": run it again.
-- The first lock cancels an autovacuum, and blocks no delivery.
--
-- Deliveries also wait for the indexes, so only a table of up to 8 MB gets them here. The next migration builds them on a
-- larger one, and on one that Citus has distributed.
-- +goose StatementBegin
DO $migration$
DECLARE
  waits constant integer[] := '{50, 50, 100, 200, 400, 800, 1000, 1000, 1000}'; -- In milliseconds.
BEGIN
  LOCK TABLE idempotency_keys_inbox IN SHARE UPDATE EXCLUSIVE MODE;
  FOR attempt IN 1..cardinality(waits) LOOP
    PERFORM pg_catalog.set_config('lock_timeout', waits[attempt]::text, true);
    BEGIN
      ALTER TABLE idempotency_keys_inbox
        ADD COLUMN IF NOT EXISTS ordering_key      TEXT COLLATE "C", -- NULL if the message has no order.
        ADD COLUMN IF NOT EXISTS ordering_position BIGINT,           -- NULL if the message holds nothing back.
        ADD COLUMN IF NOT EXISTS held_until        TIMESTAMPTZ;      -- Equal to run_at while the message is held back.
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      IF attempt = cardinality(waits) THEN
        RAISE;
      END IF;
      PERFORM pg_catalog.pg_sleep(3 * waits[attempt] / 1000.0);
    END;
  END LOOP;

  IF pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL THEN
    IF EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = 'idempotency_keys_inbox'::regclass) THEN
      RETURN;
    END IF;
  END IF;
  IF pg_catalog.pg_relation_size('idempotency_keys_inbox'::regclass) <= 1000 * 8192 THEN
    CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_order
      ON idempotency_keys_inbox (ordering_key, source, ordering_position, event_id) WHERE ordering_position IS NOT NULL;
    CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_running
      ON idempotency_keys_inbox (ordering_key, running, source) WHERE ordering_key IS NOT NULL AND running;
  END IF;
END $migration$;
-- +goose StatementEnd

-- +goose Down

-- The columns stay, because pending messages may have keys. Earlier versions ignore them.
