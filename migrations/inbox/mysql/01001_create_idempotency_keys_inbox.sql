-- +goose Up
-- One row for each message that is pending or a dead letter. A row is deleted when its event commits. Times are in UTC.
CREATE TABLE IF NOT EXISTS idempotency_keys_inbox (
  event_id    VARBINARY(1024) NOT NULL,
  source      VARBINARY(255)  NOT NULL,
  body_hash   BINARY(32)      NOT NULL,
  run_at      DATETIME(6),              -- The time of the next attempt, or NULL for a dead letter.
  running     BOOLEAN         NOT NULL, -- An attempt has started, and its result is not recorded.
  attempts    INTEGER         NOT NULL,
  pauses      INTEGER         NOT NULL, -- Attempts that did not count, because the message did not cause their failure.
  received_at DATETIME(6)     NOT NULL,
  safe_until  DATETIME(6),              -- After this time, the key of the event may have expired. NULL after a forced retry.
  failed_at   DATETIME(6),              -- When the last attempt failed. NULL if none has.
  last_error  BLOB            NOT NULL,
  header      LONGBLOB        NOT NULL,
  body        LONGBLOB        NOT NULL,
  PRIMARY KEY (event_id, source, body_hash),
  -- Workers find the messages that are due. Operators count a source's messages, and list its dead letters.
  KEY due (source, run_at, failed_at, event_id, body_hash, received_at),
  -- Operators list the dead letters of all sources.
  KEY dead (run_at, failed_at, source, event_id, body_hash),
  CHECK (run_at IS NOT NULL OR failed_at IS NOT NULL)
) ENGINE=InnoDB ROW_FORMAT=DYNAMIC;

-- +goose Down
-- The checks below need a table, even if it has been dropped already.
CREATE TABLE IF NOT EXISTS idempotency_keys_inbox (event_id INTEGER PRIMARY KEY, source INTEGER, body_hash INTEGER, run_at INTEGER);

-- Fails unless the table is empty. MySQL has no conditional SIGNAL outside stored programs, so an invalid sql_mode
-- carries the message.
SET SESSION sql_mode = IF((SELECT EXISTS (SELECT 1 FROM idempotency_keys_inbox)),
  'the inbox has pending messages or dead letters: process or discard them (or delete the rows of its table) and then roll back again',
  @@SESSION.sql_mode);

-- No row satisfies this constraint, so it fails if a running transaction commits one, and rejects later ones. RENAME
-- keeps the name. It makes the statement fail for a role that could not drop the table afterwards.
ALTER TABLE idempotency_keys_inbox ADD CHECK (source <> source), RENAME TO idempotency_keys_inbox;

DROP TABLE IF EXISTS idempotency_keys_inbox;
