-- The messages of an ordering key run one at a time, by their position.
ALTER TABLE idempotency_keys_inbox
  ADD ordering_key      VARBINARY(255), -- NULL if the message has no order.
  ADD ordering_position BIGINT,         -- NULL if the message holds nothing back.
  ADD held_until        DATETIME(6),    -- Equal to run_at while the message is held back.
  -- Workers find the first message of a key, and those that are running.
  ADD KEY ordering (ordering_key, source, ordering_position, event_id),
  ADD KEY running (ordering_key, running, source);
