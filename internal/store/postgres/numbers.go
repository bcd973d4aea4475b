package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Numbers are what the catalogue and the server's counters say of a table and its partitions. Counters begin when the
// server's statistics were last reset.
type Numbers struct {
	Pages                         int64 // of rows
	TableBytes, IndexBytes        int64
	Updates, HOTUpdates, DeadRows int64
}

const numbersQuery = `
WITH RECURSIVE ` + relations + `
SELECT coalesce(sum(pg_catalog.pg_relation_size(oid)), 0)::bigint / current_setting('block_size')::bigint,
       coalesce(sum(pg_catalog.pg_table_size(oid)), 0)::bigint, coalesce(sum(pg_catalog.pg_indexes_size(oid)), 0)::bigint,
       coalesce(sum(pg_catalog.pg_stat_get_tuples_updated(oid)), 0)::bigint, coalesce(sum(pg_catalog.pg_stat_get_tuples_hot_updated(oid)), 0)::bigint,
       coalesce(sum(pg_catalog.pg_stat_get_dead_tuples(oid)), 0)::bigint
FROM relations WHERE relkind = 'r'`

// ReadNumbers reads them.
func ReadNumbers(ctx context.Context, q store.Querier, t store.Table) (n Numbers, err error) {
	err = eachRow(ctx, q, numbersQuery, t.Quoted(), func(scan func(...any) error) error {
		return scan(&n.Pages, &n.TableBytes, &n.IndexBytes, &n.Updates, &n.HOTUpdates, &n.DeadRows)
	})
	if err != nil {
		return n, fmt.Errorf("read the table's size and counters: %w", err)
	}
	return n, nil
}

// Session is a transaction that holds keys, or waits for a lock on the table or with a key in hand. What this role may
// not see is zero.
type Session struct {
	PID                      int // 0 for a prepared transaction
	User, Application, State string
	Held, Waited             time.Duration // since its transaction, and its statement, began
	Holds, Waits             bool
}

const sessionsQuery = `
WITH RECURSIVE ` + relations + `
SELECT coalesce(l.pid, 0), coalesce(a.usename, '')::text, coalesce(a.application_name, ''), coalesce(a.state, ''),
       coalesce(extract(epoch FROM clock_timestamp() - a.xact_start), 0)::double precision,
       coalesce(extract(epoch FROM clock_timestamp() - a.query_start), 0)::double precision,
       l.holds, l.waits OR l.holds AND coalesce(a.wait_event_type = 'Lock', false)
FROM (SELECT pid, bool_or(granted AND mode = 'RowExclusiveLock') AS holds, bool_or(NOT granted) AS waits FROM pg_catalog.pg_locks
      WHERE relation IN (SELECT oid FROM relations) AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())
      GROUP BY pid, virtualtransaction) AS l
LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = l.pid
WHERE l.holds OR l.waits ORDER BY a.xact_start`

// Sessions lists them, the oldest first.
func Sessions(ctx context.Context, q store.Querier, t store.Table) (sessions []Session, err error) {
	err = eachRow(ctx, q, sessionsQuery, t.Quoted(), func(scan func(...any) error) error {
		var s Session
		var held, waited float64
		err := scan(&s.PID, &s.User, &s.Application, &s.State, &held, &waited, &s.Holds, &s.Waits)
		s.Held, s.Waited = time.Duration(held*float64(time.Second)), time.Duration(waited*float64(time.Second))
		sessions = append(sessions, s)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("list who holds keys, and who waits: %w", err)
	}
	return sessions, nil
}
