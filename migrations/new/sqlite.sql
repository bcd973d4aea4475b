-- +goose Up

-- One row for each processed event. All times are in UTC.
CREATE TABLE idempotency_keys (
  source          TEXT NOT NULL,
  event_id        TEXT NOT NULL,
  payload_digest  BLOB NOT NULL,
  response_status INTEGER,
  response_header BLOB,
  response_raw    BLOB,
  claimed_at      DATETIME NOT NULL,
  completed_at    DATETIME,
  expires_at      DATETIME,
  PRIMARY KEY (source, event_id)
);

-- Finds the events of a time range, for the CLI and the web UI.
CREATE INDEX idx_idempotency_keys_claimed_at ON idempotency_keys (claimed_at);

-- Finds expired keys, for the sweeper.
CREATE INDEX idx_idempotency_keys_expires_at ON idempotency_keys (expires_at);

-- One row for each event that has failed, for operators. Deliveries do not read it.
CREATE TABLE idempotency_keys_failures (
  source   TEXT NOT NULL,
  event_id TEXT NOT NULL,
  times    INTEGER NOT NULL,
  first_at DATETIME NOT NULL,
  last_at  DATETIME NOT NULL,
  reason   TEXT NOT NULL,
  PRIMARY KEY (source, event_id)
);

-- Finds recent failures to list, and old ones to delete.
CREATE INDEX idx_idempotency_keys_failed_at ON idempotency_keys_failures (last_at, source, event_id);

-- +goose Down

-- This deletes every key. An event that is delivered again afterwards is processed again.
DROP TABLE IF EXISTS idempotency_keys_failures;
DROP TABLE IF EXISTS idempotency_keys;
