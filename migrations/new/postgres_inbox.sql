-- The messages of an ordering key run one at a time, by their position.
ALTER TABLE idempotency_keys_inbox
  ADD COLUMN ordering_key      TEXT COLLATE "C", -- NULL if the message has no order.
  ADD COLUMN ordering_position BIGINT,           -- NULL if the message holds nothing back.
  ADD COLUMN held_until        TIMESTAMPTZ;      -- Equal to run_at while the message is held back.

-- Workers find the first message of a key, and those that are running.
CREATE INDEX idx_idempotency_keys_inbox_order
  ON idempotency_keys_inbox (ordering_key, source, ordering_position, event_id) WHERE ordering_position IS NOT NULL;
CREATE INDEX idx_idempotency_keys_inbox_running
  ON idempotency_keys_inbox (ordering_key, running, source) WHERE ordering_key IS NOT NULL AND running;
