package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// selectHolder describes the holder of a lock, as a line of text and as JSON. Append a condition on the lock.
// PostgreSQL returns NULL for values that the role may not see.
const selectHolder = `
SELECT concat_ws(', ', coalesce('backend ' || l.pid, 'a prepared transaction: see pg_prepared_xacts'), 'role ' || a.usename,
  'application ' || nullif(a.application_name, ''), a.state, 'started ' || to_char(a.xact_start AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS UTC')),
  json_build_object('pid', coalesce(l.pid, 0), 'user', coalesce(a.usename, ''), 'application', coalesce(a.application_name, ''),
    'state', coalesce(a.state, ''), 'since', to_char(a.xact_start AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'),
    'prepared', coalesce((SELECT p.gid FROM pg_catalog.pg_prepared_xacts p JOIN pg_catalog.pg_locks x ON x.transactionid = p.transaction
                          WHERE x.virtualtransaction = l.virtualtransaction AND l.pid IS NULL), ''))::text
FROM pg_catalog.pg_locks l LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
WHERE l.granted AND l.database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()) AND `

// keyHolderQuery finds a transaction by the advisory locks of a key. It misses transactions that other code
// started, and those that claimed a key without an advisory lock because they had claimed too many.
var keyHolderQuery = selectHolder + `l.locktype = 'advisory' AND l.objsubid = 1
  AND (l.classid::bigint << 32 | l.objid::bigint) IN (` + firstLock("pg_catalog.to_regclass($1::text)", "$4::bigint") + `,
    ` + secondLock("pg_catalog.to_regclass($1::text)", "$2::text", "$3::text") + `) LIMIT 1`

// longHolderQuery finds the oldest transaction that holds any key, if it began more than a minute ago. A lock number
// does not reveal whether it belongs to a key, so the query uses the table lock that every write holds until its
// transaction ends.
const longHolderQuery = selectHolder + `l.relation = pg_catalog.to_regclass($1::text) AND l.mode = 'RowExclusiveLock'
  AND a.xact_start < now() - interval '1 minute' ORDER BY a.xact_start LIMIT 1`

// Holder implements store.Admin.
func (a admin) Holder(ctx context.Context, key store.Key) (*store.Holder, error) {
	return bounded(ctx, a.db, func(q store.Querier) (*store.Holder, error) {
		return queryHolder(ctx, q, keyHolderQuery, a.table.Quoted(), key.Source, key.EventID, lockNumber(key.Source, key.EventID))
	})
}

// queryHolder runs a query that begins with selectHolder. It returns nil if there is no row.
func queryHolder(ctx context.Context, q store.Querier, query string, args ...any) (*store.Holder, error) {
	holders, err := collectRows(ctx, q, scanHolder, query, args...)
	if err != nil {
		return nil, fmt.Errorf("find the transaction that holds a key: %w", err)
	}
	if len(holders) == 0 {
		return nil, nil
	}
	return &holders[0], nil
}

func scanHolder(rows *sql.Rows) (store.Holder, error) {
	var description string
	var object []byte
	if err := rows.Scan(&description, &object); err != nil {
		return store.Holder{}, err
	}
	var backend struct {
		PID         int       `json:"pid"`
		PreparedID  string    `json:"prepared"`
		User        string    `json:"user"`
		Application string    `json:"application"`
		State       string    `json:"state"`
		TxStart     time.Time `json:"since"`
	}
	if err := json.Unmarshal(object, &backend); err != nil {
		return store.Holder{}, err
	}
	return store.Holder{Description: description, Backend: (*store.Backend)(&backend)}, nil
}

const sessionsQuery = `
WITH RECURSIVE ` + relationsCTE + `
SELECT coalesce(l.pid, 0), coalesce(a.usename, '')::text, coalesce(a.application_name, ''), coalesce(a.state, ''),
       coalesce(extract(epoch FROM clock_timestamp() - a.xact_start), 0)::double precision,
       coalesce(extract(epoch FROM clock_timestamp() - a.query_start), 0)::double precision,
       l.holds, l.waits OR l.holds AND coalesce(a.wait_event_type = 'Lock', false)
FROM (SELECT pid, bool_or(granted AND mode = 'RowExclusiveLock') AS holds, bool_or(NOT granted) AS waits FROM pg_catalog.pg_locks
      WHERE relation IN (SELECT oid FROM relations) AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
      GROUP BY pid, virtualtransaction) AS l
LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
WHERE l.holds OR l.waits ORDER BY a.xact_start`

// listSessions returns the transactions that hold keys or wait for the table, oldest first.
func listSessions(ctx context.Context, q store.Querier, table store.Table) ([]store.Session, error) {
	sessions, err := collectRows(ctx, q, scanSession, sessionsQuery, table.Quoted())
	if err != nil {
		return nil, fmt.Errorf("list the transactions that hold keys or wait for locks: %w", err)
	}
	return sessions, nil
}

func scanSession(rows *sql.Rows) (store.Session, error) {
	var s store.Session
	var txSeconds, statementSeconds float64
	if err := rows.Scan(&s.PID, &s.User, &s.Application, &s.State, &txSeconds, &statementSeconds, &s.HoldsKeys, &s.Waiting); err != nil {
		return store.Session{}, err
	}
	s.TxAge = fromSeconds(txSeconds)
	s.StatementAge = fromSeconds(statementSeconds)
	return s, nil
}
