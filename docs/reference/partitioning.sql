-- Partitions an existing idempotency_keys table. Run the two parts separately: see scale-out.md#partitioning-an-existing-table.

-- 1. Beforehand: copy the keys. Deliveries continue.
CREATE TABLE idempotency_keys_16 (LIKE idempotency_keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id))
  PARTITION BY HASH (source, event_id);
DO $$ BEGIN FOR i IN 0..15 LOOP EXECUTE format('CREATE TABLE idempotency_keys_p%s PARTITION OF idempotency_keys_16
  FOR VALUES WITH (MODULUS 16, REMAINDER %s) WITH (fillfactor = 85)', i, i); END LOOP; END $$;
INSERT INTO idempotency_keys_16 SELECT * FROM idempotency_keys;
CREATE INDEX idx_idempotency_keys_16_claimed_at ON idempotency_keys_16 USING BRIN (claimed_at) WITH (autosummarize = true);
CREATE INDEX idx_idempotency_keys_16_incomplete ON idempotency_keys_16 (claimed_at) WHERE completed_at IS NULL;
CREATE INDEX idx_idempotency_keys_16_expires_at ON idempotency_keys_16 (expires_at, claimed_at);
ANALYZE idempotency_keys_16;

-- 2. The switch: run this part in one transaction. Deliveries wait for its COMMIT, and then use the new table.
SET LOCAL work_mem = '256MB';
SET LOCAL lock_timeout = '3s';
LOCK TABLE idempotency_keys IN ACCESS EXCLUSIVE MODE;
DELETE FROM idempotency_keys_16 n WHERE NOT EXISTS (SELECT FROM idempotency_keys k
  WHERE k.source = n.source AND k.event_id = n.event_id AND k.claimed_at = n.claimed_at);
INSERT INTO idempotency_keys_16 SELECT * FROM idempotency_keys k WHERE NOT EXISTS (SELECT FROM idempotency_keys_16 n
  WHERE n.source = k.source AND n.event_id = k.event_id);
DROP TABLE idempotency_keys;
ALTER TABLE idempotency_keys_16 RENAME TO idempotency_keys;
ALTER INDEX idempotency_keys_16_pkey RENAME TO idempotency_keys_pkey;
ALTER INDEX idx_idempotency_keys_16_claimed_at RENAME TO idx_idempotency_keys_claimed_at;
ALTER INDEX idx_idempotency_keys_16_incomplete RENAME TO idx_idempotency_keys_incomplete;
ALTER INDEX idx_idempotency_keys_16_expires_at RENAME TO idx_idempotency_keys_expires_at;
GRANT SELECT, INSERT, UPDATE, DELETE ON idempotency_keys TO app_service;
DO $$ BEGIN FOR i IN 0..15 LOOP EXECUTE format('GRANT SELECT, UPDATE, DELETE ON idempotency_keys_p%s TO app_service', i); END LOOP; END $$;
