package operations

import (
	"context"
	"log"
	"math"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/silentlink"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// The clock of these tests is simulated. It stops during I/O, and runs while a connection is silent.

// silentApp is an application in which a connection can stop responding.
type silentApp struct {
	*silentlink.Link

	db *gorm.DB

	mu  sync.Mutex
	log strings.Builder
}

// inSilentApp runs test in a bubble.
func inSilentApp(t *testing.T, dsn string, config idempotency.Config, test func(*testing.T, *silentApp)) {
	database := testdb.Of(t)
	synctest.Test(t, func(t *testing.T) {
		a := &silentApp{Link: silentlink.Open(t, database, dsn)}
		warnings := logger.New(log.New(a, "", 0), logger.Config{LogLevel: logger.Warn})
		db, err := gorm.Open(database.PoolDialector(a.Pool), &gorm.Config{Logger: warnings})
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, config))))
		a.db = db
		test(t, a)
	})
}

func (a *silentApp) Write(line []byte) (int, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.log.Write(line)
}

func (a *silentApp) logged() string {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.log.String()
}

// awaitNoKeys allows many sweeps, because the server needs real time to release the locks of a closed connection.
func (a *silentApp) awaitNoKeys(t *testing.T) {
	t.Helper()
	var keys int64
	for range 1000 {
		time.Sleep(time.Hour)
		fixture.RequireNoError(t, a.db.Table("idempotency_keys").Count(&keys).Error)
		if keys == 0 {
			return
		}
	}
	t.Errorf("got %d keys, want none", keys)
}

func dsnWithExpiredKeys(t *testing.T, count int) string {
	t.Helper()
	dsn := testdb.Of(t).DSN(t)
	insertKeys(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "shop", count, 100*fixture.Day, 90*fixture.Day)
	return dsn
}

// requireReturns returns the result of a call that must not hang.
func requireReturns(t *testing.T, call func() error) error {
	t.Helper()
	result := make(chan error, 1)
	go func() { result <- call() }()
	select {
	case err := <-result:
		return err
	case <-time.After(fixture.Day):
		t.Fatal("the call has not returned")
		return nil
	}
}

func TestSweeperRecoversFromASilentConnection(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.Server)
	const deleteKeys = `DELETE k FROM|DELETE FROM \S*idempotency_keys\b`
	for name, requests := range map[string][]string{
		"BEGIN":          {`(?i)begin|start transaction`},
		"schema check":   {`(?i)begin|start transaction`, `SELECT`},
		"ROLLBACK":       {silentlink.Rollback},
		"failures table": {silentlink.Rollback, `idempotency_keys_failures`},
		"DELETE":         {deleteKeys},
		"COMMIT":         {deleteKeys, silentlink.Commit},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				inSilentApp(t, dsnWithExpiredKeys(t, 3), idempotency.Config{}, func(t *testing.T, a *silentApp) {
					sweeper := fixture.NewSweeper(t, a.db, idempotency.SweeperConfig{BatchSize: 1, Interval: time.Hour})
					a.SilenceAt(requests...)
					ctx, cancel := context.WithCancel(t.Context())
					result := make(chan error, 1)
					go func() { result <- sweeper.Run(ctx) }()
					a.awaitNoKeys(t)
					cancel()
					fixture.RequireNoError(t, requireReturns(t, func() error { return <-result }))
					if got := a.logged(); strings.Count(got, "the database connection did not respond within 1h0m0s") != 1 {
						t.Errorf("got the log %q, want one message about the connection", got)
					}
				})
			}, testdb.Server)
		})
	}
}

func TestSweepObservesASilentConnectionWithALiveContext(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observedErr, contextErr error
		config := idempotency.Config{Observe: func(ctx context.Context, o idempotency.Observation) {
			observedErr = o.Err
			contextErr = ctx.Err()
		}}
		inSilentApp(t, testdb.Of(t).DSN(t), config, func(t *testing.T, a *silentApp) {
			sweeper := fixture.NewSweeper(t, a.db, idempotency.SweeperConfig{})
			a.SilenceAt(silentlink.Rollback)
			err := requireReturns(t, func() error {
				_, err := sweeper.Sweep(t.Context())
				return err
			})
			if err == nil || observedErr == nil || contextErr != nil {
				t.Errorf("got %v, and observed %v with the context's %v; want two errors and a live context", err, observedErr, contextErr)
			}
		})
	}, testdb.Server)
}

// slowLogger delays each of the sweep's deletions, inside its transaction.
type slowLogger struct {
	logger.Interface

	delay time.Duration
}

func (l slowLogger) Trace(_ context.Context, _ time.Time, statement func() (string, int64), _ error) {
	if query, _ := statement(); strings.Contains(query, "DELETE") {
		time.Sleep(l.delay)
	}
}

func TestSlowSweepFinishes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const keys = 5
		database := testdb.Of(t)
		dsn := dsnWithExpiredKeys(t, keys)
		synctest.Test(t, func(t *testing.T) {
			db, err := gorm.Open(database.Dialector(dsn), &gorm.Config{Logger: slowLogger{Interface: logger.Discard, delay: 20 * time.Minute}})
			fixture.RequireNoError(t, err)
			pool, err := db.DB()
			fixture.RequireNoError(t, err)
			defer pool.Close()
			fixture.RequireNoError(t, db.Use(idempotency.New(testdb.Configure(t, idempotency.Config{}))))
			sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{BatchSize: 1, MaxBatches: math.MaxInt, Pause: fixture.Day})
			fixture.RequireNoError(t, err)
			requireSwept(t, sweeper, keys)
		})
	})
}

func TestOperatorCallsReturnFromASilentRollback(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.Server)
	for name, call := range map[string]func(context.Context, *gorm.DB) error{
		"CheckSchema": idempotency.CheckSchema,
		"Lookup": func(ctx context.Context, db *gorm.DB) error {
			_, err := idempotency.Lookup(ctx, db, "shop", "1")
			return err
		},
		"Inspect": func(ctx context.Context, db *gorm.DB) error {
			_, err := doctor.Inspect(ctx, db)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				inSilentApp(t, testdb.Of(t).DSN(t), idempotency.Config{}, func(t *testing.T, a *silentApp) {
					a.SilenceAt(silentlink.Rollback)
					ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					err := requireReturns(t, func() error { return call(ctx, a.db) })
					fixture.RequireError(t, err, context.DeadlineExceeded)
					if !strings.Contains(err.Error(), "did not respond to ROLLBACK") {
						t.Errorf("got %v, want it to name the statement", err)
					}
				})
			}, testdb.Server)
		})
	}
}

func TestSilentCommitHasAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		inSilentApp(t, testdb.Of(t).DSN(t), idempotency.Config{}, func(t *testing.T, a *silentApp) {
			_, err := idempotency.Do(a.db, "shop", "1", nil, fixture.NoopHandler)
			fixture.RequireNoError(t, err)
			a.SilenceAt(silentlink.Commit)
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			err = requireReturns(t, func() error { return idempotency.Forget(ctx, a.db, "shop", "1") })
			fixture.RequireError(t, err, idempotency.ErrOutcomeUnknown)
		})
	}, testdb.Server)
}

// This is the advice of docs/reference/databases.md. With a single connection, the retry also shows that the pool has got its
// place back.
func TestReadTimeoutEndsADeliveryOnASilentConnection(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.MySQL)
	for name, c := range map[string]struct {
		request string
		result  error
		want    error
	}{
		"COMMIT":   {request: silentlink.Commit, want: idempotency.ErrOutcomeUnknown},
		"ROLLBACK": {request: silentlink.Rollback, result: context.Canceled, want: context.Canceled},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				config, err := mysqldriver.ParseDSN(testdb.Of(t).DSN(t))
				fixture.RequireNoError(t, err)
				config.ReadTimeout = 5 * time.Minute
				inSilentApp(t, config.FormatDSN(), idempotency.Config{HandlerTimeout: time.Second}, func(t *testing.T, a *silentApp) {
					a.Pool.SetMaxOpenConns(1)
					result := make(chan error, 1)
					go func() {
						_, err := idempotency.Do(a.db, "shop", "1", nil, func(tx *gorm.DB) error {
							a.SilenceAt(c.request)
							return c.result
						})
						result <- err
					}()

					time.Sleep(time.Minute)
					_, err := idempotency.Do(a.db, "shop", "1", nil, fixture.NoopHandler)
					fixture.RequireError(t, err, idempotency.ErrInFlight)

					fixture.RequireError(t, requireReturns(t, func() error { return <-result }), c.want)
					_, err = idempotency.Do(a.db, "shop", "1", nil, fixture.NoopHandler)
					fixture.RequireNoError(t, err)
				})
			}, testdb.MySQL)
		})
	}
}
