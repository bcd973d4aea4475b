-- +goose Up

-- One row for each processed event. VARBINARY compares keys byte for byte, including case and trailing spaces.
-- All times are in UTC.
CREATE TABLE idempotency_keys (
  source          VARBINARY(255) NOT NULL,
  event_id        VARBINARY(1024) NOT NULL,
  payload_digest  VARBINARY(1100) NOT NULL,
  response_status SMALLINT,
  response_header LONGBLOB,
  response_raw    LONGBLOB,
  claimed_at      DATETIME(6) NOT NULL,
  completed_at    DATETIME(6),
  expires_at      DATETIME(6),
  PRIMARY KEY (source, event_id),
  -- Finds the events of a time range, for the CLI and the web UI.
  KEY idx_idempotency_keys_claimed_at (claimed_at),
  -- Finds expired keys, for the sweeper.
  KEY idx_idempotency_keys_expires_at (expires_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

-- One row for each event that has failed, for operators. Deliveries do not read it.
CREATE TABLE idempotency_keys_failures (
  source   VARBINARY(255) NOT NULL,
  event_id VARBINARY(1024) NOT NULL,
  times    BIGINT NOT NULL,
  first_at DATETIME(6) NOT NULL,
  last_at  DATETIME(6) NOT NULL,
  reason   VARBINARY(1024) NOT NULL,
  PRIMARY KEY (source, event_id),
  -- Finds recent failures to list, and old ones to delete.
  KEY idx_idempotency_keys_failed_at (last_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

-- +goose Down

-- This deletes every key. An event that is delivered again afterwards is processed again.
DROP TABLE IF EXISTS idempotency_keys_failures;
DROP TABLE IF EXISTS idempotency_keys;
