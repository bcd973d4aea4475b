-- +goose Up
-- Adds the columns and indexes for ordering keys. SQLite cannot add a column conditionally. If migrations.Up has already
-- added them, this fails with "duplicate column name": delete the three ALTER TABLE statements.
--
-- ordering_key is NULL if the message has no order, and ordering_position if it holds nothing back.
-- held_until equals run_at while the message is held back.
ALTER TABLE idempotency_keys_inbox ADD COLUMN ordering_key TEXT;
ALTER TABLE idempotency_keys_inbox ADD COLUMN ordering_position INTEGER;
ALTER TABLE idempotency_keys_inbox ADD COLUMN held_until DATETIME;

-- Workers find the first message of a key, and those that are running.
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_order
  ON idempotency_keys_inbox (ordering_key, source, ordering_position, event_id) WHERE ordering_position IS NOT NULL;
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_running
  ON idempotency_keys_inbox (ordering_key, running, source) WHERE ordering_key IS NOT NULL AND running = TRUE;

-- +goose Down
-- SQLite could not run the Up section again if the columns stayed. This fails while a message has an ordering key.
-- The check needs a table, even if it has been dropped already.
CREATE TABLE IF NOT EXISTS idempotency_keys_inbox (event_id, source, body_hash, run_at, ordering_key, ordering_position, held_until);
CREATE TABLE IF NOT EXISTS idempotency_migration_guard (failed INTEGER
  CONSTRAINT "the inbox has messages with ordering keys: process or discard them and then roll back again" CHECK (NOT failed));
INSERT INTO idempotency_migration_guard SELECT EXISTS (SELECT 1 FROM idempotency_keys_inbox WHERE ordering_key IS NOT NULL);
DROP TABLE idempotency_migration_guard;

DROP INDEX IF EXISTS idx_idempotency_keys_inbox_order;
DROP INDEX IF EXISTS idx_idempotency_keys_inbox_running;
ALTER TABLE idempotency_keys_inbox DROP COLUMN ordering_key;
ALTER TABLE idempotency_keys_inbox DROP COLUMN ordering_position;
ALTER TABLE idempotency_keys_inbox DROP COLUMN held_until;
