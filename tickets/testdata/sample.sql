-- Sample data for docs/web-ui.png, for SQLite. To refresh the screenshot, run these commands in the repository's root:
--
--   go run ./cmd/idempotency migrate up --create --inbox --dsn /tmp/sample.db
--   sqlite3 /tmp/sample.db < tickets/testdata/sample.sql
--   go run ./cmd/idempotency serve --dsn /tmp/sample.db --listen 127.0.0.1:8090 --allow-actions
--
-- Then, in a second terminal:
--
--   chromium --headless --hide-scrollbars --window-size=1240,848 --screenshot=docs/web-ui.png http://127.0.0.1:8090/

-- Three days of events, with more of them around 14:00 UTC. The newest three show one ID of each source.
WITH RECURSIVE tick(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM tick WHERE n < 20000),
candidate AS (SELECT n, datetime('now', (-13 * n) || ' seconds') AS at FROM tick),
event AS MATERIALIZED (
  SELECT n, at, CASE WHEN n <= 3 THEN 3 * n ELSE abs(random() % 10) END AS share, lower(hex(randomblob(16))) AS id
  FROM candidate
  WHERE n <= 3 OR abs(random() % 100) < 95 - 7 * min(abs(strftime('%H', at) - 14), 24 - abs(strftime('%H', at) - 14))
),
delivery AS (
  SELECT n, at, id, CASE WHEN share < 5 THEN 'stripe' WHEN share < 8 THEN 'shopify' ELSE 'http' END AS source FROM event
)
INSERT INTO idempotency_keys
  (source, event_id, payload_digest, response_status, response_header, response_raw, claimed_at, completed_at, expires_at)
SELECT source,
  CASE source
    WHEN 'stripe' THEN 'evt_' || substr(id, 1, 24)
    WHEN 'http' THEN 'POST /orders "ann" ' || substr(id, 1, 16)
    ELSE printf('%.8s-%.4s-%.4s-%.4s-%.12s', id, substr(id, 9), substr(id, 13), substr(id, 17), substr(id, 21))
  END,
  randomblob(32),
  CASE source WHEN 'http' THEN 201 ELSE 200 END,
  '{"Content-Type":["application/json"]}',
  printf('{"order_id":"ord_%d","status":"%s"}', 90000 - n, CASE source WHEN 'stripe' THEN 'paid' ELSE 'created' END),
  at || '.000000', at || '.000000', datetime(at, '+30 days') || '.000000'
FROM delivery;

WITH RECURSIVE tick(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM tick WHERE n < 12)
INSERT INTO idempotency_keys_failures (source, event_id, times, first_at, last_at, reason)
SELECT 'stripe', 'evt_' || lower(hex(randomblob(12))), 1 + n % 4,
  datetime('now', (-2717 * (n + n % 4)) || ' seconds') || '.000000',
  datetime('now', (-2717 * n) || ' seconds') || '.000000',
  CASE n % 3 WHEN 0 THEN 'context deadline exceeded' WHEN 1 THEN 'customer not found' ELSE 'record not found' END
FROM tick;

-- Dead letters from an incident a few hours ago, and three messages that wait for their next attempt.
WITH RECURSIVE tick(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM tick WHERE n < 33),
message AS MATERIALIZED (
  SELECT n, datetime('now', (CASE WHEN n <= 3 THEN 0 ELSE -5000 END - 311 * n) || ' seconds') AS at, lower(hex(randomblob(16))) AS id
  FROM tick
)
INSERT INTO idempotency_keys_inbox
  (event_id, source, body_hash, run_at, running, attempts, pauses, received_at, failed_at, safe_until, last_error, header, body)
SELECT printf('%.8s-%.4s-%.4s-%.4s-%.12s', id, substr(id, 9), substr(id, 13), substr(id, 17), substr(id, 21)),
  CASE n % 4 WHEN 0 THEN 'github' ELSE 'shopify' END,
  randomblob(32),
  CASE WHEN n <= 3 THEN datetime('now', '+20 minutes') || '.000000' END,
  FALSE, CASE WHEN n <= 3 THEN 5 ELSE 1 END, 0,
  at || '.000000', at || '.000000', datetime(at, '+30 days') || '.000000',
  CASE WHEN n <= 3 THEN 'context deadline exceeded' WHEN n % 4 = 0 THEN 'repository not found' ELSE 'unsupported currency "CHF"' END,
  CAST('' AS BLOB), CAST(printf('{"id":%d,"currency":"CHF","total_price":"49.00"}', 82000 + n) AS BLOB)
FROM message;
