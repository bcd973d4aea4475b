package gormtest

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"regexp"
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
	trigger := quoteTable(d, store.Table{Schema: keys.Schema, Name: gateName})
	locks := fmt.Sprint(gateName, rand.Uint64()) //nolint:gosec // All databases of a server share the names of locks.
	return gateSQL{
		create:          fmt.Sprintf(mysqlGateTrigger, trigger, quoteTable(d, keys), locks),
		drop:            "DROP TRIGGER " + trigger,
		lock:            fmt.Sprintf("DO GET_LOCK('%s_2', 0)", locks),
		unlock:          fmt.Sprintf("DO RELEASE_LOCK('%s_2')", locks),
		heldSession:     fmt.Sprintf("SELECT COALESCE(IS_USED_LOCK('%s_1'), 0)", locks),
		observe:         observeMySQL,
		endTransactions: endMySQLTransactions,
	}, nil
}

// observeMySQL cannot see whose lock a session waits for. It must be the held transaction's if every other one waits too.
func observeMySQL(ctx context.Context, conn *sql.Conn, heldSession int64) (activity, error) {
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
			hasOtherHolder = hasOtherHolder || session.inTransaction
		}
	}
	return activity{blocked: anyWaits && !hasOtherHolder, working: anyWorks}, nil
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
	id                                        int64
	inTransaction, usedRecently, waitsForLock bool
}

// innodbTransaction matches an open transaction in InnoDB's status, with its wait for a row lock, and its session's ID. One that
// is committing counts as open, because it can still have locks.
var innodbTransaction = regexp.MustCompile(`(?m)^---TRANSACTION .*, (?:ACTIVE|COMMITTED IN MEMORY).*\n(?:mysql tables in use .*\n)?` +
	`(LOCK WAIT )?(?:.* lock struct.*\n)?\w+ thread id (\d+),`)

// openTransactions maps the ID of each session with an open transaction to whether it waits for a row lock.
func openTransactions(innodbStatus string) map[string]bool {
	transactions := make(map[string]bool)
	for _, match := range innodbTransaction.FindAllStringSubmatch(innodbStatus, -1) {
		transactions[match[2]] = match[1] != ""
	}
	return transactions
}

// mysqlSessions returns the other sessions of the connection's database. The process list does not show a wait for a row
// lock. information_schema.innodb_trx does, but is not refreshed while any session keeps reading it.
func mysqlSessions(ctx context.Context, conn *sql.Conn) ([]mysqlSession, error) {
	var engine, name, status string
	if err := conn.QueryRowContext(ctx, "SHOW ENGINE INNODB STATUS").Scan(&engine, &name, &status); err != nil {
		return nil, fmt.Errorf("read InnoDB's lock waits, which needs the PROCESS privilege: %w", err)
	}
	transactions := openTransactions(status)

	// time is in whole seconds. A wait for a user lock counts as idle, because its holder needs no transaction.
	const query = `SELECT id, (info IS NOT NULL OR time = 0) AND NOT state <=> 'User lock', state <=> 'Waiting for table metadata lock'
		FROM information_schema.processlist WHERE db <=> DATABASE() AND id <> CONNECTION_ID()`
	rows, err := conn.QueryContext(ctx, query)
	if err != nil {
		return nil, err
	}
	defer rows.Close()
	var sessions []mysqlSession
	for rows.Next() {
		var session mysqlSession
		var waitsForTable bool
		if err := rows.Scan(&session.id, &session.usedRecently, &waitsForTable); err != nil {
			return nil, err
		}
		waitsForRow, inTransaction := transactions[strconv.FormatInt(session.id, 10)]
		session.inTransaction = inTransaction
		session.waitsForLock = waitsForRow || waitsForTable
		sessions = append(sessions, session)
	}
	return sessions, rows.Err()
}
