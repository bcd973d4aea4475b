-- +goose Up
-- One row for each event that has failed, for operators. Deliveries do not read it. Times are in UTC.
CREATE TABLE IF NOT EXISTS idempotency_keys_failures (
  source   VARBINARY(255)  NOT NULL,
  event_id VARBINARY(1024) NOT NULL,
  times    BIGINT          NOT NULL,
  first_at DATETIME(6)     NOT NULL,
  last_at  DATETIME(6)     NOT NULL,
  reason   VARBINARY(1024) NOT NULL,
  PRIMARY KEY (source, event_id),
  KEY idx_idempotency_keys_failed_at (last_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

-- Fails if the application has its own table with this name, which a rollback would drop.
SELECT source, event_id, times, first_at, last_at, reason FROM idempotency_keys_failures LIMIT 0;

-- +goose Down
DROP TABLE IF EXISTS idempotency_keys_failures;
