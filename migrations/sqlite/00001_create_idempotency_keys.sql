-- +goose Up
CREATE TABLE IF NOT EXISTS idempotency_keys (
  source          TEXT     NOT NULL,
  event_id        TEXT     NOT NULL,
  payload_digest  BLOB     NOT NULL,
  response_status INTEGER,
  response_header BLOB,
  response_raw    BLOB,
  claimed_at      DATETIME NOT NULL,
  completed_at    DATETIME,
  expires_at      DATETIME,
  PRIMARY KEY (source, event_id)
);
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_claimed_at ON idempotency_keys (claimed_at);
CREATE INDEX IF NOT EXISTS idx_idempotency_keys_expires_at ON idempotency_keys (expires_at);

-- +goose Down
DROP TABLE IF EXISTS idempotency_keys;
