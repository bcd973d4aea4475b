package gormtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// gateName is the name of the gate's trigger. It is fixed, so that a second gate on the same table fails.
const gateName = "gormtest_overlap"

// gateSQL holds a delivery before its commit, with a trigger on the key table. The first transaction that fires the
// trigger takes lock 1, and then waits for lock 2, which the test has. Later ones find lock 1 taken, and pass. The gate
// therefore needs no hook in the library, and works with any handle.
type gateSQL struct {
	create, drop string

	// lock and unlock take and release lock 2. unlock may be repeated.
	lock, unlock string

	// heldSession selects the ID of the session that the trigger holds, or 0.
	heldSession string

	observe func(ctx context.Context, conn *sql.Conn, heldSession int64) (activity, error)

	// endTransactions ends the sessions whose open transactions can block drop.
	endTransactions func(ctx context.Context, conn *sql.Conn) error
}

// activity describes the database's sessions, except the gate's and the held one.
type activity struct {
	// blocked reports that one of them waits for a lock of the held transaction.
	blocked bool

	// working reports that one of them is running a statement or has just run one, and waits for no lock.
	working bool
}

func (sqliteDialect) gateSQL(store.Table) (gateSQL, error) {
	return gateSQL{}, errors.New("a commit cannot be held on SQLite, whose triggers cannot wait for a lock: " +
		"run Overlap on PostgreSQL, with gormtest.Open, or on MySQL")
}

// postgresGateTrigger is deferred, so it fires during COMMIT. Its arguments are the names of the function and the key
// table, and the number of the locks.
const postgresGateTrigger = `
CREATE FUNCTION %[1]s() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$ BEGIN
	IF pg_try_advisory_xact_lock(%[3]d, 1) THEN
		PERFORM pg_advisory_xact_lock(%[3]d, 2);
	END IF;
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER ` + gateName + ` AFTER INSERT ON %[2]s INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION %[1]s()`

// gateSQL keeps the lock in a transaction, which stays on one server connection behind a pooler.
func (postgresDialect) gateSQL(keys store.Table) (gateSQL, error) {
	function := store.Table{Schema: keys.Schema, Name: gateName}.Quoted()
	locks := rand.Int32() //nolint:gosec // The number only has to differ from those of the application's locks.
	return gateSQL{
		create:      fmt.Sprintf(postgresGateTrigger, function, keys.Quoted(), locks),
		drop:        "DROP FUNCTION " + function + " CASCADE",
		lock:        fmt.Sprintf("BEGIN; SELECT pg_advisory_xact_lock(%d, 2)", locks),
		unlock:      "ROLLBACK",
		heldSession: "SELECT coalesce(min(pid), 0) FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))",
		observe:     observePostgres,
		endTransactions: func(ctx context.Context, conn *sql.Conn) error {
			const query = `SELECT pg_terminate_backend(pid) FROM pg_locks WHERE relation = $1::text::regclass AND mode = 'RowExclusiveLock'
				AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`
			_, err := conn.ExecContext(ctx, query, keys.Quoted())
			return err
		},
	}, nil
}

func observePostgres(ctx context.Context, conn *sql.Conn, heldSession int64) (seen activity, err error) {
	// A transaction would otherwise keep seeing its first result from pg_stat_activity.
	if _, err := conn.ExecContext(ctx, "SELECT pg_stat_clear_snapshot()"); err != nil {
		return activity{}, err
	}
	const query = `SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND $1::int = ANY (pg_blocking_pids(pid))),
		EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'
			AND pid <> pg_backend_pid() AND wait_event_type IS DISTINCT FROM 'Lock'
			AND (state = 'active' OR state_change > clock_timestamp() - interval '250 ms'))`
	err = conn.QueryRowContext(ctx, query, heldSession).Scan(&seen.blocked, &seen.working)
	return seen, err
}

// mysqlGateTrigger fires at the completion, which is a delivery's last statement before COMMIT. Its arguments are the
// names of the trigger and the key table, and the prefix of the locks.
const mysqlGateTrigger = `CREATE TRIGGER %[1]s AFTER UPDATE ON %[2]s FOR EACH ROW
IF OLD.completed_at IS NULL AND NEW.completed_at IS NOT NULL THEN
	IF GET_LOCK('%[3]s_1', 0) THEN
		DO GET_LOCK('%[3]s_2', 86400);
		DO RELEASE_LOCK('%[3]s_2'), RELEASE_LOCK('%[3]s_1');
	END IF;
END IF`

func (d mysqlDialect) gateSQL(keys store.Table) (gateSQL, error) {
	trigger := store.Table{Schema: keys.Schema, Name: gateName}.QuotedWith(d.QuoteIdent)
	locks := fmt.Sprint(gateName, rand.Uint64()) //nolint:gosec // All databases of a server share the names of locks.
	return gateSQL{
		create:          fmt.Sprintf(mysqlGateTrigger, trigger, keys.QuotedWith(d.QuoteIdent), locks),
		drop:            "DROP TRIGGER " + trigger,
		lock:            fmt.Sprintf("DO GET_LOCK('%s_2', 0)", locks),
		unlock:          fmt.Sprintf("DO RELEASE_LOCK('%s_2')", locks),
		heldSession:     fmt.Sprintf("SELECT COALESCE(IS_USED_LOCK('%s_1'), 0)", locks),
		observe:         observeMySQL,
		endTransactions: endMySQLTransactions,
	}, nil
}

// observeMySQL asks performance_schema first, because MySQL omits a transaction that has asked only for shared locks from
// InnoDB's status. That query fails on MariaDB, and for a user who may not read the table.
//
// For the lock on a new row or index entry, blocking_thread_id is the waiting thread, which has created that lock. The
// query therefore finds the holder's thread by the table locks of its transaction.
func observeMySQL(ctx context.Context, conn *sql.Conn, heldSession int64) (activity, error) {
	const query = `SELECT COUNT(*) FROM performance_schema.data_lock_waits
		JOIN performance_schema.data_locks ON engine_transaction_id = blocking_engine_transaction_id AND lock_type = 'TABLE'
		JOIN performance_schema.threads USING (thread_id) WHERE processlist_id = %d`
	var waits int
	if err := conn.QueryRowContext(ctx, fmt.Sprintf(query, heldSession)).Scan(&waits); err == nil && waits > 0 {
		return activity{blocked: true}, nil
	}
	return observeInnoDB(ctx, conn, heldSession)
}

// observeInnoDB cannot see whose lock a session waits for. It must be the held transaction's if every other one waits too.
//
// A transaction that commits leaves InnoDB's list just before it releases its locks. Its session is then still running a
// statement, or has finished and ended the wait. A wait therefore counts only if a second look shows no change.
func observeInnoDB(ctx context.Context, conn *sql.Conn, heldSession int64) (activity, error) {
	sessions, err := mysqlSessions(ctx, conn)
	if err != nil {
		return activity{}, err
	}
	var anyWaits, anyWorks, hasOtherHolder bool
	for _, session := range sessions {
		switch {
		case session.id == heldSession:
		case session.waitsForLock:
			anyWaits = true
		default:
			anyWorks = anyWorks || session.usedRecently
			hasOtherHolder = hasOtherHolder || session.inTransaction || session.runsStatement
		}
	}
	if !anyWaits || hasOtherHolder {
		return activity{working: anyWorks}, nil
	}
	secondLook, err := mysqlSessions(ctx, conn)
	return activity{blocked: slices.Equal(sessions, secondLook), working: anyWorks}, err
}

func endMySQLTransactions(ctx context.Context, conn *sql.Conn) error {
	sessions, err := mysqlSessions(ctx, conn)
	for _, session := range sessions {
		if session.inTransaction {
			_, _ = conn.ExecContext(ctx, fmt.Sprint("KILL ", session.id)) // The session may have ended by itself.
		}
	}
	return err
}

type mysqlSession struct {
	id int64

	inTransaction, runsStatement, usedRecently, waitsForLock bool

	// queryID identifies the latest statement of the session's transaction.
	queryID string
}

// innodbTransaction matches an open transaction in InnoDB's status, with its wait for a row lock, its session's ID and its query ID.
var innodbTransaction = regexp.MustCompile(`(?m)^---TRANSACTION .*, ACTIVE .*\n(?:mysql tables in use .*\n)?` +
	`(LOCK WAIT )?(?:.* lock struct.*\n)?\w+ thread id (\d+), .*?query id (\d+)`)

// mysqlSessions returns the other sessions of the connection's database. The process list does not show a wait for a row
// lock. information_schema.innodb_trx does, but is not refreshed while any session keeps reading it.
func mysqlSessions(ctx context.Context, conn *sql.Conn) ([]mysqlSession, error) {
	var engine, name, status string
	if err := conn.QueryRowContext(ctx, "SHOW ENGINE INNODB STATUS").Scan(&engine, &name, &status); err != nil {
		return nil, fmt.Errorf("read InnoDB's lock waits, which needs the PROCESS privilege: %w", err)
	}
	transactions := make(map[string]mysqlSession) // The key is the session's ID.
	for _, match := range innodbTransaction.FindAllStringSubmatch(status, -1) {
		transactions[match[2]] = mysqlSession{inTransaction: true, waitsForLock: match[1] != "", queryID: match[3]}
	}

	var processList string
	if err := conn.QueryRowContext(ctx, mysqlProcessListQuery).Scan(&processList); err != nil {
		return nil, err
	}
	const query = `SELECT id, info IS NOT NULL, time = 0, COALESCE(state, '')
		FROM %s WHERE db <=> DATABASE() AND id <> CONNECTION_ID() ORDER BY id`
	rows, err := conn.QueryContext(ctx, fmt.Sprintf(query, processList))
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var sessions []mysqlSession
	for rows.Next() {
		var id int64
		var hasStatement, usedThisSecond bool
		var state string
		if err := rows.Scan(&id, &hasStatement, &usedThisSecond, &state); err != nil {
			return nil, err
		}
		session := transactions[strconv.FormatInt(id, 10)]
		session.id = id
		session.waitsForLock = session.waitsForLock || state == "Waiting for table metadata lock"
		if state != "User lock" { // That wait counts as idle, because the lock's holder needs no transaction.
			session.runsStatement = hasStatement
			session.usedRecently = hasStatement || usedThisSecond
		}
		sessions = append(sessions, session)
	}
	return sessions, rows.Err()
}
