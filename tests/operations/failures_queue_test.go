package operations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// reasonError is an error with a reason for the failures table.
type reasonError string

func (e reasonError) Error() string  { return string(e) }
func (e reasonError) Reason() string { return string(e) }

type (
	failureRequestKey struct{}
	failureTenantKey  struct{}
)

// failFromWorkers makes 16 workers fail total deliveries, each with a context of its own.
func failFromWorkers(t *testing.T, total int, event func(n int) (db *gorm.DB, id string)) {
	t.Helper()
	var workers sync.WaitGroup
	for worker := range 16 {
		workers.Go(func() {
			for n := worker; n < total; n += 16 {
				db, id := event(n)
				fixture.FailDelivery(t, db.WithContext(context.WithValue(db.Statement.Context, failureRequestKey{}, n)), id, fixture.DeclinedError{})
			}
		})
	}
	workers.Wait()
}

// lockFailuresTable blocks writes to the failures table until unlock is called. On SQLite it blocks all writes.
func lockFailuresTable(t *testing.T, dsn string) (unlock func()) {
	t.Helper()
	session := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
	lock := fixture.PerDatabase[string]{
		Postgres: "BEGIN; LOCK TABLE idempotency_keys_failures",
		MySQL:    "LOCK TABLES idempotency_keys_failures WRITE",
		SQLite:   "BEGIN IMMEDIATE",
	}
	pool, err := session.DB()
	fixture.RequireNoError(t, err)
	conn, err := pool.Conn(t.Context())
	fixture.RequireNoError(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_, err = conn.ExecContext(t.Context(), lock.Of(t))
	fixture.RequireNoError(t, err)
	return func() {
		_, err := conn.ExecContext(t.Context(), fixture.PerDatabase[string]{Postgres: "ROLLBACK", MySQL: "UNLOCK TABLES", SQLite: "ROLLBACK"}.Of(t))
		fixture.RequireNoError(t, err)
	}
}

// failWithMismatch fails a delivery of an event that has been processed. That needs no write lock.
func failWithMismatch(t *testing.T, db *gorm.DB, id string) {
	t.Helper()
	_, err := idempotency.Do(db, "s", id, []byte("different"), fixture.MustNotRun(t))
	fixture.AssertError(t, err, idempotency.ErrDigestMismatch)
}

// While another process holds SQLite's write lock, the writer of failures does not keep the pool's only connection for
// the application's busy_timeout, and it leaves that setting as it was.
func TestWaitingFailureDoesNotOccupyThePool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
		fixture.MustExec(t, db, "PRAGMA busy_timeout = 120000")
		fixture.RequireProcessed(t, db, "e")
		unlock := lockFailuresTable(t, dsn)
		failWithMismatch(t, db, "e")

		ctx, cancel := context.WithTimeout(t.Context(), fixture.LongTimeout)
		defer cancel()
		if timeout := fixture.QueryValue[int](t, db.WithContext(ctx), "PRAGMA busy_timeout"); timeout != 120000 {
			t.Errorf("got busy_timeout %d, want 120000", timeout)
		}
		unlock()
		fixture.AwaitFailureRows(t, db, "times = 1", 1)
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
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		tenants := []string{"a", "b"}
		router := &tenantRoutingPool{tenants: make(map[any]*sql.DB)}
		handles := make(map[string]*gorm.DB)
		for _, tenant := range tenants {
			fixture.MustExec(t, admin, fmt.Sprintf(`CREATE SCHEMA %[1]s;
				CREATE TABLE %[1]s.idempotency_keys (LIKE idempotency_keys INCLUDING ALL);
				CREATE TABLE %[1]s.idempotency_keys_failures (LIKE idempotency_keys_failures INCLUDING ALL)`, tenant))
			handles[tenant] = fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, "search_path", tenant), MaxConns: 2})
			pool, err := handles[tenant].DB()
			fixture.RequireNoError(t, err)
			router.tenants[tenant] = pool
		}

		config, err := pgx.ParseConfig(dsn)
		fixture.RequireNoError(t, err)
		config.DefaultQueryExecMode = pgx.QueryExecModeSimpleProtocol
		chooseSchema := func(ctx context.Context, conn *pgx.Conn) error {
			_, err := conn.Exec(ctx, fmt.Sprint("SET search_path = ", ctx.Value(failureTenantKey{})))
			return err
		}
		switching := stdlib.OpenDB(*config, stdlib.OptionAfterConnect(chooseSchema), stdlib.OptionResetSession(chooseSchema))
		defer switching.Close()
		switching.SetMaxOpenConns(2)

		plugin := idempotency.New(testdb.Configure(t, idempotency.Config{}))
		for name, pools := range map[string][2]gorm.ConnPool{
			"separate":  {router.tenants["a"], router.tenants["b"]},
			"router":    {router, router},
			"switching": {switching, switching},
		} {
			var dbs []*gorm.DB
			for n, pool := range pools {
				db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{DisableAutomaticPing: true})
				fixture.RequireNoError(t, err)
				fixture.RequireNoError(t, db.Use(plugin))
				dbs = append(dbs, db.WithContext(context.WithValue(t.Context(), failureTenantKey{}, tenants[n])))
			}
			failFromWorkers(t, 160, func(n int) (*gorm.DB, string) { return dbs[n%2], fmt.Sprint(name, tenants[n%2], n) })
			for tenant, db := range handles {
				fixture.AwaitFailureRows(t, db, "event_id LIKE '"+name+tenant+"%'", 80)
			}
		}
	}, testdb.PostgreSQL)
}

func TestFailureOnASingleConnectionIsListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
			fixture.FailDelivery(t, conn, "e", reasonError("declined"))
			return nil
		}))
		fixture.AssertListedFailures(t, db, "s e 1: declined")
	})
}

func TestFailureReasons(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for failure, want := range map[error]string{
			reasonError("a\x00b\xff '\\ $1 ?"):                            `ab '\ $1 ?`,
			errors.Join(store.ErrHandlerTimeout, fixture.DeclinedError{}): "the handler exceeded Config.HandlerTimeout",
		} {
			fixture.FailDelivery(t, db, "e", failure)
			fixture.AwaitListedFailures(t, db, "s e 1: "+want)
			fixture.MustExec(t, db, "DELETE FROM idempotency_keys_failures")
		}
	})
}

func TestDroppedFailuresAreLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		code := fixture.PerDatabase[string]{Postgres: "23514", MySQL: "1644", SQLite: fixture.SQLiteTriggerError}
		fixture.CreateRowTrigger(t, db, "INSERT ON idempotency_keys_failures", fixture.RaiseStatement(t, code.Of(t)))
		_, err := idempotency.DoBatch(db, "s", []idempotency.Event{{ID: "a"}, {ID: "b"}},
			func(*gorm.DB, []idempotency.Event) error { return fixture.DeclinedError{} })
		fixture.RequireError(t, err, fixture.DeclinedError{})
		fixture.Eventually(t, "a warning is logged", func() bool { return len(logs.LinesAt("warn")) > 0 })
		if lines := logs.LinesAt("warn"); len(lines) != 1 || !strings.Contains(lines[0], "(2 dropped)") {
			t.Errorf("got warnings %q, want one about 2 dropped failures", lines)
		}
	})
}

// The write is not retried, because a waiting writer would keep the closed pool alive.
func TestFailureOnAClosedPoolIsDropped(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		fixture.RequireError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error { return errors.Join(pool.Close(), fixture.DeclinedError{}) }), fixture.DeclinedError{})
		fixture.Eventually(t, "the failure is dropped", func() bool {
			return strings.Contains(strings.Join(logs.LinesAt("warn"), "\n"), "(1 dropped): sql: database is closed")
		})
	})
}

func TestProcessedEventIsNotListedAsFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		cancelDuplicate := func() {
			ctx, cancel := context.WithCancel(t.Context())
			cancel()
			_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, fixture.MustNotRun(t))
			fixture.RequireError(t, err, context.Canceled)
		}
		sweep := func() {
			_, err := fixture.NewSweeper(t, db, idempotency.SweeperConfig{}).Sweep(t.Context())
			fixture.RequireNoError(t, err)
		}
		first := fixture.HoldKey(t, db, "s", "e", nil)
		cancelDuplicate()
		first.Release(nil) // On SQLite, the failure cannot be written before this.
		fixture.AwaitFailureRows(t, db, "times = 1", 1)
		fixture.AssertListedFailures(t, db)
		sweep()

		// A digest mismatch stays listed, even if another duplicate fails later.
		_, err := idempotency.Do(db, "s", "e", []byte("different"), fixture.MustNotRun(t))
		fixture.RequireError(t, err, idempotency.ErrDigestMismatch)
		fixture.AwaitListedFailures(t, db, "s e 1: event id reused with another payload")
		cancelDuplicate()
		fixture.AwaitFailureRows(t, db, "times = 2", 1)
		sweep()
		fixture.AssertListedFailures(t, db, "s e 2: event id reused with another payload")

		// Without the key, the mismatch is obsolete.
		fixture.RequireNoError(t, idempotency.Forget(t.Context(), db, "s", "e"))
		fixture.FailDelivery(t, db, "e", reasonError("declined"))
		fixture.AwaitListedFailures(t, db, "s e 3: declined")
		fixture.RequireProcessed(t, db, "e")
		fixture.AssertListedFailures(t, db)
	})
}

// After a restart or failover the server is back, but the pool still has its old connections.
func TestFailureIsListedDespiteDeadConnections(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const conns = 4
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, MaxConns: conns})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		pool.SetMaxIdleConns(conns)
		sessions := make([]int, conns)
		for range 2 { // pgx does not check a connection that was reused recently.
			var transactions []*gorm.DB
			for n := range conns {
				transactions = append(transactions, db.Begin())
				sessions[n] = fixture.SessionID(t, transactions[n])
			}
			for _, tx := range transactions {
				fixture.RequireNoError(t, tx.Rollback().Error)
			}
		}
		fixture.RequireError(t, fixture.ViaDo(db, "e", func(*gorm.DB) error {
			for _, session := range sessions {
				fixture.KillSession(t, admin.WithContext(idempotency.WithoutScope(t.Context())), uint32(session))
			}
			return fixture.DeclinedError{}
		}), fixture.DeclinedError{})
		fixture.AwaitFailureRows(t, admin, "event_id = 'e'", 1)
	}, testdb.Server)
}
