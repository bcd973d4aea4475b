-- +goose Up

-- One row for each message that is pending or a dead letter. A row is deleted when its event commits.
-- VACUUM keeps the empty pages. Otherwise the planner would cache sequential scans, which a backlog then makes slow.
CREATE TABLE IF NOT EXISTS idempotency_keys_inbox (
  event_id    TEXT COLLATE "C" NOT NULL,
  source      TEXT COLLATE "C" NOT NULL,
  body_hash   BYTEA       NOT NULL,
  run_at      TIMESTAMPTZ,          -- The time of the next attempt, or NULL for a dead letter.
  running     BOOLEAN     NOT NULL, -- An attempt has started, and its result is not recorded.
  attempts    INTEGER     NOT NULL,
  pauses      INTEGER     NOT NULL, -- Attempts that did not count, because the message did not cause their failure.
  received_at TIMESTAMPTZ NOT NULL,
  safe_until  TIMESTAMPTZ,          -- After this time, the event's key may have expired. NULL after a forced retry.
  failed_at   TIMESTAMPTZ,          -- When the last attempt failed. NULL if none has.
  last_error  TEXT        NOT NULL,
  header      BYTEA       NOT NULL,
  body        BYTEA       NOT NULL,
  PRIMARY KEY (event_id, source, body_hash),
  CHECK (run_at IS NOT NULL OR failed_at IS NOT NULL)
) WITH (vacuum_truncate = false);

-- Workers find the messages that are due. Monitoring counts the pending ones without reading their payloads.
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_due
  ON idempotency_keys_inbox (source, run_at, received_at, failed_at) WHERE run_at IS NOT NULL;

-- Operators list, retry and discard dead letters, of all sources or of one.
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_dead
  ON idempotency_keys_inbox (failed_at, source, event_id, body_hash) WHERE run_at IS NULL;
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_inbox_source
  ON idempotency_keys_inbox (source, failed_at, event_id, body_hash) WHERE run_at IS NULL;

-- +goose Down

-- Fails unless the table is empty. Unlike a query, the constraint also sees the rows that a running transaction commits.
-- +goose StatementBegin
DO $migration$
BEGIN
  ALTER TABLE IF EXISTS idempotency_keys_inbox ADD CONSTRAINT is_empty CHECK (false);
EXCEPTION WHEN check_violation THEN
  RAISE EXCEPTION 'the inbox has pending messages or dead letters: process or discard them (or delete the rows of its table) and then roll back again';
END $migration$;
-- +goose StatementEnd

DROP TABLE IF EXISTS idempotency_keys_inbox;
