package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// reasonError is an error with a reason for the failures table.
type reasonError string

func (e reasonError) Error() string  { return string(e) }
func (e reasonError) Reason() string { return string(e) }

type (
	failureRequestKey struct{}
	failureTenantKey  struct{}
)

func failDelivery(t *testing.T, db *gorm.DB, id string, failure error) {
	t.Helper()
	_, err := idempotency.Do(db, "s", id, nil, func(*gorm.DB) error { return failure })
	assertError(t, err, failure)
}

// failFromWorkers makes 16 workers fail total deliveries, each with a context of its own.
func failFromWorkers(t *testing.T, total int, event func(n int) (db *gorm.DB, id string)) {
	t.Helper()
	var workers sync.WaitGroup
	for worker := range 16 {
		workers.Go(func() {
			for n := worker; n < total; n += 16 {
				db, id := event(n)
				failDelivery(t, db.WithContext(context.WithValue(db.Statement.Context, failureRequestKey{}, n)), id, declinedError{})
			}
		})
	}
	workers.Wait()
}

func awaitFailureRows(t *testing.T, db *gorm.DB, condition string, want int64) {
	t.Helper()
	eventually(t, fmt.Sprintf("%d failures have %s", want, condition), func() bool {
		return queryValue[int64](t, db, "SELECT count(*) FROM idempotency_keys_failures WHERE "+condition) == want
	})
}

// awaitListedFailures polls until exactly these failures are listed, in any order. A call may return before its
// failure has been written.
func awaitListedFailures(t *testing.T, db *gorm.DB, want ...string) {
	t.Helper()
	slices.Sort(want)
	var got []string
	defer func() {
		if !slices.Equal(got, want) {
			t.Logf("listed %q", got)
		}
	}()
	eventually(t, fmt.Sprintf("the listed failures are %q", want), func() bool {
		got = listFailures(t, db)
		slices.Sort(got)
		return slices.Equal(got, want)
	})
}

func assertListedFailures(t *testing.T, db *gorm.DB, want ...string) {
	t.Helper()
	if got := listFailures(t, db); !slices.Equal(got, want) {
		t.Errorf("got failures %q, want %q", got, want)
	}
}

// lockFailuresTable blocks writes to the failures table until unlock is called. On SQLite it blocks all writes.
func lockFailuresTable(t *testing.T, dsn string) (unlock func()) {
	t.Helper()
	session := openDB(t, dbOptions{dsn: dsn, maxConns: 1})
	lock := perDatabase[string]{
		postgres: "BEGIN; LOCK TABLE idempotency_keys_failures",
		mysql:    "LOCK TABLES idempotency_keys_failures WRITE",
		sqlite:   "BEGIN IMMEDIATE",
	}
	pool, err := session.DB()
	requireNoError(t, err)
	conn, err := pool.Conn(t.Context())
	requireNoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_, err = conn.ExecContext(t.Context(), lock.of(t))
	requireNoError(t, err)
	return func() {
		_, err := conn.ExecContext(t.Context(), perDatabase[string]{postgres: "ROLLBACK", mysql: "UNLOCK TABLES", sqlite: "ROLLBACK"}.of(t))
		requireNoError(t, err)
	}
}

// failWithMismatch fails a delivery of an event that has been processed. That needs no write lock.
func failWithMismatch(t *testing.T, db *gorm.DB, id string) {
	t.Helper()
	_, err := idempotency.Do(db, "s", id, []byte("different"), mustNotRun(t))
	assertError(t, err, idempotency.ErrDigestMismatch)
}

// While another process holds SQLite's write lock, the writer of failures does not keep the pool's only connection for
// the application's busy_timeout, and it leaves that setting as it was.
func TestWaitingFailureDoesNotOccupyThePool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := openDB(t, dbOptions{dsn: dsn, maxConns: 1})
		mustExec(t, db, "PRAGMA busy_timeout = 120000")
		requireProcessed(t, db, "e")
		unlock := lockFailuresTable(t, dsn)
		failWithMismatch(t, db, "e")

		ctx, cancel := context.WithTimeout(t.Context(), longTimeout)
		defer cancel()
		if timeout := queryValue[int](t, db.WithContext(ctx), "PRAGMA busy_timeout"); timeout != 120000 {
			t.Errorf("got busy_timeout %d, want 120000", timeout)
		}
		unlock()
		awaitFailureRows(t, db, "times = 1", 1)
	}, testdb.SQLite)
}

// tenantRoutingPool chooses a database by context.
type tenantRoutingPool struct {
	*sql.DB

	tenants map[any]*sql.DB
}

func (p *tenantRoutingPool) BeginTx(ctx context.Context, options *sql.TxOptions) (*sql.Tx, error) {
	return p.tenants[ctx.Value(failureTenantKey{})].BeginTx(ctx, options)
}

func (p *tenantRoutingPool) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	return p.tenants[ctx.Value(failureTenantKey{})].ExecContext(ctx, query, args...)
}

func TestFailuresStayWithTheirTenant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := openDB(t, dbOptions{dsn: dsn})
		tenants := []string{"a", "b"}
		router := &tenantRoutingPool{tenants: make(map[any]*sql.DB)}
		handles := make(map[string]*gorm.DB)
		for _, tenant := range tenants {
			mustExec(t, admin, fmt.Sprintf(`CREATE SCHEMA %[1]s;
				CREATE TABLE %[1]s.idempotency_keys (LIKE idempotency_keys INCLUDING ALL);
				CREATE TABLE %[1]s.idempotency_keys_failures (LIKE idempotency_keys_failures INCLUDING ALL)`, tenant))
			handles[tenant] = openDB(t, dbOptions{dsn: withParameter(dsn, "search_path", tenant), maxConns: 2})
			pool, err := handles[tenant].DB()
			requireNoError(t, err)
			router.tenants[tenant] = pool
		}

		config, err := pgx.ParseConfig(dsn)
		requireNoError(t, err)
		config.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol
		chooseSchema := func(ctx context.Context, conn *pgx.Conn) error {
			_, err := conn.Exec(ctx, fmt.Sprint("SET search_path = ", ctx.Value(failureTenantKey{})))
			return err
		}
		switching := stdlib.OpenDB(*config, stdlib.OptionAfterConnect(chooseSchema), stdlib.OptionResetSession(chooseSchema))
		defer switching.Close()
		switching.SetMaxOpenConns(2)

		plugin := idempotency.New(testdb.Configure(idempotency.Config{}))
		for name, pools := range map[string][2]gorm.ConnPool{
			"separate":  {router.tenants["a"], router.tenants["b"]},
			"router":    {router, router},
			"switching": {switching, switching},
		} {
			var dbs []*gorm.DB
			for n, pool := range pools {
				db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{DisableAutomaticPing: true})
				requireNoError(t, err)
				requireNoError(t, db.Use(plugin))
				dbs = append(dbs, db.WithContext(context.WithValue(t.Context(), failureTenantKey{}, tenants[n])))
			}
			failFromWorkers(t, 160, func(n int) (*gorm.DB, string) { return dbs[n%2], fmt.Sprint(name, tenants[n%2], n) })
			for tenant, db := range handles {
				awaitFailureRows(t, db, "event_id LIKE '"+name+tenant+"%'", 80)
			}
		}
	}, testdb.PostgreSQL)
}

func TestFailureOnASingleConnectionIsListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{maxConns: 1})
		requireNoError(t, db.Connection(func(conn *gorm.DB) error {
			failDelivery(t, conn, "e", reasonError("declined"))
			return nil
		}))
		assertListedFailures(t, db, "s e 1: declined")
	})
}

func TestFailureReasons(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		for failure, want := range map[error]string{
			reasonError("a\x00b\xff '\\ $1 ?"):                    `ab '\ $1 ?`,
			errors.Join(store.ErrHandlerTimeout, declinedError{}): "the handler exceeded Config.HandlerTimeout",
		} {
			failDelivery(t, db, "e", failure)
			awaitListedFailures(t, db, "s e 1: "+want)
			mustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	})
}

func TestDroppedFailuresAreLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		code := perDatabase[string]{postgres: "23514", mysql: "1644", sqlite: sqliteTriggerError}
		createRowTrigger(t, db, "INSERT ON idempotency_keys_failures", raiseStatement(t, code.of(t)))
		_, err := idempotency.DoBatch(db, "s", []idempotency.Event{{ID: "a"}, {ID: "b"}},
			func(*gorm.DB, []idempotency.Event) error { return declinedError{} })
		requireError(t, err, declinedError{})
		eventually(t, "a warning is logged", func() bool { return len(logs.linesAt("warn")) > 0 })
		if lines := logs.linesAt("warn"); len(lines) != 1 || !strings.Contains(lines[0], "(2 dropped)") {
			t.Errorf("got warnings %q, want one about 2 dropped failures", lines)
		}
	})
}

// The write is not retried, because a waiting writer would keep the closed pool alive.
func TestFailureOnAClosedPoolIsDropped(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		pool, err := db.DB()
		requireNoError(t, err)
		requireError(t, viaDo(db, "e", func(*gorm.DB) error { return errors.Join(pool.Close(), declinedError{}) }), declinedError{})
		eventually(t, "the failure is dropped", func() bool {
			return strings.Contains(strings.Join(logs.linesAt("warn"), "\n"), "(1 dropped): sql: database is closed")
		})
	})
}

func TestProcessedEventIsNotListedAsFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		cancelDuplicate := func() {
			ctx, cancel := context.WithCancel(t.Context())
			cancel()
			_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, mustNotRun(t))
			requireError(t, err, context.Canceled)
		}
		sweep := func() {
			_, err := newSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
			requireNoError(t, err)
		}
		first := holdKey(t, db, "s", "e", nil)
		cancelDuplicate()
		first.release(nil) // On SQLite, the failure cannot be written before this.
		awaitFailureRows(t, db, "times = 1", 1)
		assertListedFailures(t, db)
		sweep()

		// A digest mismatch stays listed, even if another duplicate fails later.
		_, err := idempotency.Do(db, "s", "e", []byte("different"), mustNotRun(t))
		requireError(t, err, idempotency.ErrDigestMismatch)
		awaitListedFailures(t, db, "s e 1: event id reused with another payload")
		cancelDuplicate()
		awaitFailureRows(t, db, "times = 2", 1)
		sweep()
		assertListedFailures(t, db, "s e 2: event id reused with another payload")

		// Without the key, the mismatch is obsolete.
		requireNoError(t, idempotency.Forget(t.Context(), db, "s", "e"))
		failDelivery(t, db, "e", reasonError("declined"))
		awaitListedFailures(t, db, "s e 3: declined")
		requireProcessed(t, db, "e")
		assertListedFailures(t, db)
	})
}

// After a restart or failover the server is back, but the pool still has its old connections.
func TestFailureIsListedDespiteDeadConnections(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const conns = 4
		dsn := testdb.Of(t).DSN(t)
		admin := openDB(t, dbOptions{dsn: dsn, maxConns: 1})
		db := openDB(t, dbOptions{dsn: dsn, maxConns: conns})
		pool, err := db.DB()
		requireNoError(t, err)
		pool.SetMaxIdleConns(conns)
		sessions := make([]int, conns)
		for range 2 { // pgx does not check a connection that was reused recently.
			var transactions []*gorm.DB
			for n := range conns {
				transactions = append(transactions, db.Begin())
				sessions[n] = sessionID(t, transactions[n])
			}
			for _, tx := range transactions {
				requireNoError(t, tx.Rollback().Error)
			}
		}
		requireError(t, viaDo(db, "e", func(*gorm.DB) error {
			for _, session := range sessions {
				killSession(t, admin.WithContext(idempotency.WithoutScope(t.Context())), uint32(session))
			}
			return declinedError{}
		}), declinedError{})
		awaitFailureRows(t, admin, "event_id = 'e'", 1)
	}, testdb.Server)
}
