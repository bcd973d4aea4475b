-- +goose Up
-- VARBINARY: text would take evt_A for evt_a, or "a " for "a". Times are in UTC.
CREATE TABLE IF NOT EXISTS idempotency_keys (
  source          VARBINARY(255)  NOT NULL,
  event_id        VARBINARY(1024) NOT NULL,
  payload_digest  VARBINARY(1100) NOT NULL,
  response_status SMALLINT,
  response_header LONGBLOB,
  response_raw    LONGBLOB,
  claimed_at      DATETIME(6) NOT NULL,
  completed_at    DATETIME(6),
  expires_at      DATETIME(6),
  PRIMARY KEY (source, event_id),
  KEY idx_idempotency_keys_claimed_at (claimed_at),
  KEY idx_idempotency_keys_expires_at (expires_at)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

-- +goose Down
DROP TABLE IF EXISTS idempotency_keys;
