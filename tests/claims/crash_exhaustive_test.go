//go:build exhaustive

package claims

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// The connection is cut at each request of the protocol in turn, before or after the server receives it. This covers
// new events and duplicates, in standalone and joined calls. The call's result must be accurate, which means
// ErrOutcomeUnknown if COMMIT was in transit. After a redelivery, the event has been processed exactly once.
func TestConnectionLossAtEveryStep(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, openFaulty := range fixture.FaultyOpeners.Of(t) {
			for _, joined := range []bool{false, true} {
				for _, duplicate := range []bool{false, true} {
					t.Run(fmt.Sprintf("%s, joined %t, duplicate %t", name, joined, duplicate), func(t *testing.T) {
						t.Parallel()
						dsn := testdb.Of(t).DSN(t)
						direct := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
						db, proxy := openFaulty(t, dsn)
						run := func(step int32, fault faultproxy.Fault) (requests int32) {
							id := fmt.Sprint(step, fault)
							if duplicate {
								fixture.RequireProcessed(t, direct, id)
							}
							var sent atomic.Int32
							var committing atomic.Bool
							proxy.Follow(func(sql string) faultproxy.Fault {
								if sent.Add(1) != step {
									return faultproxy.None
								}
								committing.Store(strings.EqualFold(sql, "commit"))
								return fault
							})
							deliver := func(db *gorm.DB) error {
								_, err := idempotency.Do(db, "s", id, nil, fixture.PlaceOrder(id), idempotency.WithWait(fixture.LongTimeout))
								return err
							}
							begin := deliver
							if joined {
								begin = func(db *gorm.DB) error { return db.Transaction(deliver) }
							}
							err := begin(db)
							happened := fixture.CountOrders(t, direct, id) == 1
							if err == nil && !happened {
								t.Errorf("request %d: got no error, but the order was not committed", step)
							}
							commitsEvent := !joined && !duplicate
							mayHaveCommitted := commitsEvent && (committing.Load() || happened)
							if mayHaveCommitted && err != nil && !errors.Is(err, idempotency.ErrOutcomeUnknown) {
								t.Errorf("request %d: got %v, want ErrOutcomeUnknown", step, err)
							}
							if err != nil && !fixture.IsRedelivered(err) {
								t.Errorf("request %d: got %v, want a retryable error", step, err)
							}
							fixture.RequireNoError(t, deliver(direct))
							fixture.AssertOrderCount(t, direct, id, 1)
							return sent.Load()
						}
						steps := run(0, faultproxy.None)
						if steps < 3 {
							t.Errorf("got %d requests, want at least 3", steps)
						}
						for step := int32(1); step <= steps; step++ {
							run(step, faultproxy.CutBefore)
							run(step, faultproxy.CutAfter)
						}
					})
				}
			}
		}
	}, testdb.Server)
}

// A frozen process with an open connection holds its key until the session's idle timeout, because the server cannot
// distinguish it from a slow handler. When the process resumes, its commit fails.
func TestFrozenProcessLosesItsKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		if dsn := os.Getenv(childDSNEnv); dsn != "" {
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
			result, err := idempotency.Do(db, "s", "evt", nil, func(tx *gorm.DB) error {
				// The timeout is set last, so that it cannot end the session before the key is held.
				setIdleTimeout := fixture.PerDatabase[string]{
					Postgres: "SET idle_in_transaction_session_timeout = '1s'",
					MySQL:    "SET wait_timeout = 2",
				}
				fixture.RequireNoError(t, fixture.PlaceOrder("evt")(tx))
				fixture.RequireNoError(t, tx.Exec(setIdleTimeout.Of(t)).Error)
				reportToParent("holding")
				_, _ = bufio.NewReader(os.Stdin).ReadString('\n')
				return nil
			})
			reportToParent(fmt.Sprint(result != nil || err == nil))
			return
		}
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		c := spawnChild(t, dsn, "")
		c.readLine()
		c.signal(syscall.SIGSTOP)
		result, err := idempotency.Do(db, "s", "evt", nil, fixture.PlaceOrder("evt"), idempotency.WithWait(fixture.LongTimeout))
		if err != nil || result.Replayed {
			t.Errorf("after the timeout: got %+v, %v; want the event to be processed", result, err)
		}
		c.signal(syscall.SIGCONT)
		_, err = io.WriteString(c.stdin, "go\n")
		fixture.RequireNoError(t, err)
		if c.readLine() != "false" {
			t.Error("the frozen process got a result, want an error")
		}
		fixture.AssertOrderCount(t, db, "evt", 1)
	}, testdb.Server)
}

// With asynchronous commits, a server crash can lose recently acknowledged transactions. The key and the handler's
// writes are then lost together, so a redelivery reprocesses the event.
func TestServerCrashLosesKeyAndEffectTogether(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		startServer := fixture.PerDatabase[func(*testing.T) (string, func())]{
			Postgres: startCrashablePostgres,
			MySQL:    startCrashableMySQL,
		}
		dsn, crash := startServer.Of(t)(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		fixture.RequireNoError(t, db.AutoMigrate(&idempotency.IdempotencyKey{}))
		fixture.MustExec(t, db, fixture.PerDatabase[string]{Postgres: "CHECKPOINT", MySQL: "FLUSH ENGINE LOGS"}.Of(t))
		const events = 20
		for i := range events {
			fixture.RequireProcessed(t, db, fmt.Sprintf("evt%d", i))
		}
		crash()
		db = fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		for i := range events {
			id := fmt.Sprintf("evt%d", i)
			before := fixture.CountOrders(t, db, id)
			result, err := idempotency.Do(db, "s", id, nil, fixture.PlaceOrder(id))
			if err != nil || result.Replayed != (before == 1) {
				t.Errorf("%s: with %d orders after the crash, got %+v, %v; want a replay only if the order survived",
					id, before, result, err)
			}
			fixture.AssertOrderCount(t, db, id, 1)
		}
	}, testdb.Server)
}

// startCrashablePostgres starts a server with asynchronous commits. crash returns once the server has recovered.
func startCrashablePostgres(t *testing.T) (dsn string, crash func()) {
	server := testpg.Start(t, map[string]string{
		"synchronous_commit":  "off",
		"wal_writer_delay":    "10s",
		"restart_after_crash": "on",
	})
	return server.DSN("postgres"), func() {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: server.DSN("postgres")})
		bystander, err := pgx.Connect(t.Context(), server.DSN("postgres"))
		fixture.RequireNoError(t, err)
		// When a backend dies, the server recovers from its WAL. It accepts connections until all other backends have
		// exited.
		fixture.RequireNoError(t, syscall.Kill(fixture.QueryValue[int](t, db, "SELECT pg_backend_pid()"), syscall.SIGKILL))
		fixture.Eventually(t, "the server terminates the other backends", func() bool { return bystander.Ping(t.Context()) != nil })
		fixture.Eventually(t, "the server has recovered", func() bool {
			conn, err := pgx.Connect(t.Context(), server.DSN("postgres"))
			return err == nil && conn.Close(t.Context()) == nil
		})
	}
}

// startCrashableMySQL is startCrashablePostgres for MySQL and MariaDB.
func startCrashableMySQL(t *testing.T) (dsn string, crash func()) {
	server, err := mysqlserver.Start("--innodb-flush-method=nosync", "--innodb-flush-log-at-trx-commit=0", "--skip-log-bin")
	fixture.RequireNoError(t, err)
	t.Cleanup(func() { fixture.AssertNoError(t, server.Stop()) })
	dsn, err = server.Create()
	fixture.RequireNoError(t, err)
	return dsn, func() { fixture.RequireNoError(t, server.Crash()) }
}
