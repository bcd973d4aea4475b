-- +goose Up
-- One row for each message that is pending or a dead letter. A row is deleted when its event commits. Times are in UTC.
CREATE TABLE IF NOT EXISTS idempotency_keys_inbox (
  event_id    TEXT     NOT NULL,
  source      TEXT     NOT NULL,
  body_hash   BLOB     NOT NULL,
  run_at      DATETIME,          -- The time of the next attempt, or NULL for a dead letter.
  running     BOOLEAN  NOT NULL, -- An attempt has started, and its result is not recorded.
  attempts    INTEGER  NOT NULL,
  pauses      INTEGER  NOT NULL, -- Attempts that did not count, because the message did not cause their failure.
  received_at DATETIME NOT NULL,
  safe_until  DATETIME,          -- After this time, the key of the event may have expired. NULL after a forced retry.
  failed_at   DATETIME,          -- When the last attempt failed. NULL if none has.
  last_error  TEXT     NOT NULL,
  header      BLOB     NOT NULL,
  body        BLOB     NOT NULL,
  PRIMARY KEY (event_id, source, body_hash),
  CHECK (run_at IS NOT NULL OR failed_at IS NOT NULL),
  CHECK (failed_at GLOB '????-??-?? ??:??:??.??????') -- Listings compare it as text.
);

-- Workers find the messages that are due. Monitoring counts the pending ones without reading their payloads.
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_due
  ON idempotency_keys_inbox (source, run_at, received_at, failed_at) WHERE run_at IS NOT NULL;

-- Operators list, retry and discard dead letters, of all sources or of one.
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_dead
  ON idempotency_keys_inbox (failed_at, source, event_id, body_hash) WHERE run_at IS NULL;
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_source
  ON idempotency_keys_inbox (source, failed_at, event_id, body_hash) WHERE run_at IS NULL;

-- +goose Down
-- The check below needs a table, even if it has been dropped already.
CREATE TABLE IF NOT EXISTS idempotency_keys_inbox (event_id, source, body_hash, run_at);

-- Fails unless the table is empty. SQLite has no RAISE outside triggers, so the name of a constraint carries the message.
CREATE TABLE IF NOT EXISTS idempotency_migration_guard (failed INTEGER
  CONSTRAINT "the inbox has pending messages or dead letters: process or discard them (or delete the rows of its table) and then roll back again"
  CHECK (NOT failed));
INSERT INTO idempotency_migration_guard SELECT EXISTS (SELECT 1 FROM idempotency_keys_inbox);
DROP TABLE idempotency_migration_guard;

DROP TABLE IF EXISTS idempotency_keys_inbox;
