-- +goose Up
-- One row for each event that has failed, for operators. Deliveries do not read it. Times are in UTC.
CREATE TABLE IF NOT EXISTS idempotency_keys_failures (
  source   TEXT     NOT NULL,
  event_id TEXT     NOT NULL,
  times    INTEGER  NOT NULL,
  first_at DATETIME NOT NULL,
  last_at  DATETIME NOT NULL,
  reason   TEXT     NOT NULL,
  PRIMARY KEY (source, event_id)
);

-- Fails if the application has its own table with this name, which a rollback would drop.
SELECT source, event_id, times, first_at, last_at, reason FROM idempotency_keys_failures LIMIT 0;

CREATE INDEX IF NOT EXISTS idx_idempotency_keys_failed_at ON idempotency_keys_failures (last_at, source, event_id);

-- +goose Down
DROP TABLE IF EXISTS idempotency_keys_failures;
