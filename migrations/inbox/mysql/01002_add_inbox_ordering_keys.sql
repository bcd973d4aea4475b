-- +goose Up
-- Adds the columns and indexes for ordering keys, while deliveries continue.
--
-- New deliveries queue behind an ALTER TABLE that is waiting for an open transaction, so it gives up after a second. If
-- this migration fails with "Lock wait timeout exceeded", run it again.
SET @idempotency_lock_wait = CAST(COALESCE(@idempotency_lock_wait, @@SESSION.lock_wait_timeout) AS UNSIGNED);
SET SESSION lock_wait_timeout = 1;

-- MySQL has no IF NOT EXISTS for columns and indexes, so each statement is chosen at run time.
-- ordering_key is NULL if the message has no order, and ordering_position if it holds nothing back.
-- held_until equals run_at while the message is held back.
SET @idempotency_statement = IF(
  EXISTS (SELECT 1 FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'idempotency_keys_inbox' AND COLUMN_NAME = 'ordering_key'),
  'DO 0',
  'ALTER TABLE idempotency_keys_inbox ADD ordering_key VARBINARY(255), ADD ordering_position BIGINT, ADD held_until DATETIME(6)');
PREPARE idempotency_statement FROM @idempotency_statement;
EXECUTE idempotency_statement;

-- Workers find the first message of a key, and those that are running.
SET @idempotency_statement = IF(
  EXISTS (SELECT 1 FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = 'idempotency_keys_inbox' AND INDEX_NAME = 'ordering'),
  'DO 0',
  'ALTER TABLE idempotency_keys_inbox ADD KEY ordering (ordering_key, source, ordering_position, event_id),
    ADD KEY running (ordering_key, running, source), LOCK=NONE');
PREPARE idempotency_statement FROM @idempotency_statement;
EXECUTE idempotency_statement;

DEALLOCATE PREPARE idempotency_statement;
SET SESSION lock_wait_timeout = @idempotency_lock_wait, @idempotency_lock_wait = NULL, @idempotency_statement = NULL;

-- +goose Down
-- The columns stay, because pending messages may have keys. Earlier versions ignore them.
DO 0;
