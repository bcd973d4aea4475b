-- Every handler inserts an order. There is no unique constraint, so a reprocessed event creates a second row.
CREATE TABLE orders (
  id    bigserial PRIMARY KEY,
  event text NOT NULL
);

-- The table of the variant that uses only pgx.
CREATE TABLE webhook_idempotency (
  source           TEXT        NOT NULL,
  event_id         TEXT        NOT NULL,
  payload_digest   BYTEA       NOT NULL,
  response_status  SMALLINT,
  response_body    JSONB,
  claimed_at       TIMESTAMPTZ NOT NULL DEFAULT now(),
  completed_at     TIMESTAMPTZ,
  PRIMARY KEY (source, event_id)
);
CREATE INDEX webhook_idempotency_claimed_idx ON webhook_idempotency USING BRIN (claimed_at);
CREATE INDEX webhook_idempotency_stuck_idx ON webhook_idempotency (claimed_at) WHERE completed_at IS NULL;

-- Once the table has been analyzed, the planner would use the partial index for the completion, and scan the dead entries
-- of earlier completions.
ALTER TABLE webhook_idempotency SET (autovacuum_enabled = off);
