-- +goose Up

-- One row for each processed event. COLLATE "C" compares keys byte for byte, whatever the server's locale.
-- The fill factor leaves room to store the response on the same page as the key.
CREATE TABLE idempotency_keys (
  source          TEXT COLLATE "C" NOT NULL,
  event_id        TEXT COLLATE "C" NOT NULL,
  payload_digest  BYTEA NOT NULL,
  response_status SMALLINT,
  response_header JSONB,
  response_raw    BYTEA,
  claimed_at      TIMESTAMPTZ NOT NULL DEFAULT now(),
  completed_at    TIMESTAMPTZ,
  expires_at      TIMESTAMPTZ,
  response_body   JSONB, -- Unused. It keeps this table the same as one that the numbered migrations create.
  PRIMARY KEY (source, event_id)
) WITH (fillfactor = 85);

-- Finds the events of a time range, for the CLI and the web UI.
CREATE INDEX idx_idempotency_keys_claimed_at ON idempotency_keys USING BRIN (claimed_at) WITH (autosummarize = true);
-- Finds keys that were claimed but never completed, for monitoring. It is normally empty.
CREATE INDEX idx_idempotency_keys_incomplete ON idempotency_keys (claimed_at) WHERE completed_at IS NULL;
-- Finds expired keys, for the sweeper.
CREATE INDEX idx_idempotency_keys_expires_at ON idempotency_keys (expires_at, claimed_at);

-- One row for each event that has failed, for operators. Deliveries do not read it.
CREATE TABLE idempotency_keys_failures (
  source   TEXT COLLATE "C" NOT NULL,
  event_id TEXT COLLATE "C" NOT NULL,
  times    BIGINT NOT NULL,
  first_at TIMESTAMPTZ NOT NULL,
  last_at  TIMESTAMPTZ NOT NULL,
  reason   TEXT NOT NULL,
  PRIMARY KEY (source, event_id)
);
-- Finds recent failures to list, and old ones to delete.
CREATE INDEX idx_idempotency_keys_failed_at ON idempotency_keys_failures (last_at);

-- +goose Down

-- This deletes every key. An event that is delivered again afterwards is processed again.
DROP TABLE IF EXISTS idempotency_keys_failures;
DROP TABLE IF EXISTS idempotency_keys;
