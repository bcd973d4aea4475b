package stores_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// oneSession opens a pool of one MySQL connection, and checks its session when the test ends.
func (b backend) oneSession(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	db := b.connect(t, dsn+"&innodb_lock_wait_timeout=37", idempotency.Config{})
	pool, err := db.DB()
	requireNoError(t, err)
	pool.SetMaxOpenConns(1)
	t.Cleanup(func() {
		var session string
		requireNoError(t, db.Raw("SELECT CONCAT_WS(' ', @@innodb_lock_wait_timeout, @idempotency_id, @idempotency_wait)").Scan(&session).Error)
		if session != "37" {
			t.Errorf("the lock wait timeout and user variables are %q, want only 37", session)
		}
	})
	return db
}

func connectionID(t *testing.T, db *gorm.DB) (id int64) {
	t.Helper()
	requireNoError(t, db.Raw("SELECT CONNECTION_ID()").Scan(&id).Error)
	return id
}

// statementHook is a logger that calls a function after each statement with a prefix.
type statementHook struct {
	logger.Interface

	prefix string
	run    func()
}

func (h statementHook) Trace(_ context.Context, _ time.Time, statement func() (string, int64), _ error) {
	if text, _ := statement(); strings.HasPrefix(text, h.prefix) {
		h.run()
	}
}

func afterStatement(db *gorm.DB, prefix string, run func()) *gorm.DB {
	return db.Session(&gorm.Session{Logger: statementHook{Interface: logger.Discard, prefix: prefix, run: run}})
}

func TestSessionIsRestoredAfterSnapshotConflict(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		other, dsn := b.open(t)
		db := b.oneSession(t, dsn)
		id := connectionID(t, db)
		conflicts := db.Exec("SET innodb_snapshot_isolation = ON").Error == nil // Only MariaDB has it.
		err := db.Transaction(func(tx *gorm.DB) error {
			assertCounts(t, tx, 0, 0)
			requireNoError(t, do(other, "a", createOrder("a")))
			return do(tx, "a", createOrder("a"))
		})
		if idempotency.Transient(err) != conflicts {
			t.Errorf("got %v with snapshot isolation = %t", err, conflicts)
		}
		if connectionID(t, db) != id {
			t.Error("a connection that could be restored was discarded")
		}
	})
}

func TestSessionIsRestoredAfterDeadlockOfClaims(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		_, dsn := b.open(t)
		first := b.oneSession(t, dsn).Begin()
		defer first.Rollback()
		second := b.oneSession(t, dsn).Begin()
		defer second.Rollback()
		requireNoError(t, errors.Join(do(first, "a", noEffect), do(second, "b", noEffect)))
		done := make(chan error)
		go func() { done <- do(first, "b", noEffect) }()
		assertError(t, errors.Join(do(second, "a", noEffect), <-done), nil, "")
	})
}

func TestSessionIsRestoredAfterConcurrentClaims(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		_, dsn := b.open(t)
		db := b.oneSession(t, dsn)
		requireNoError(t, do(db, "outer", func(tx *gorm.DB) error {
			errs := make([]error, 16)
			var all sync.WaitGroup
			for i := range errs {
				all.Go(func() { errs[i] = do(tx, fmt.Sprint(i), noEffect) })
			}
			all.Wait()
			return errors.Join(errs...)
		}))
		assertCounts(t, db, 17, 0)
	})
}

func TestSessionIsNotLeakedByCancellation(t *testing.T) {
	entryPoints := map[string]func(db *gorm.DB) error{
		"joined": func(db *gorm.DB) error { return callModes["joined"](db, "e", noEffect) },
		"repeatable read": func(db *gorm.DB) error {
			return do(db, "e", noEffect, idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelRepeatableRead}))
		},
		"nested": func(db *gorm.DB) error {
			return do(db, "outer", func(tx *gorm.DB) error { return do(tx, "e", noEffect) })
		},
		"batch": func(db *gorm.DB) error {
			_, err := idempotency.DoBatch(db, "shop", newEvents(3), createOrders)
			return err
		},
	}
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		_, dsn := b.open(t)
		for name, call := range entryPoints {
			t.Run(name, func(t *testing.T) {
				db := b.oneSession(t, dsn)
				pool, err := db.DB()
				requireNoError(t, err)
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				db = afterStatement(db.WithContext(ctx), "SET @idempotency_id", func() {
					cancel()
					requireNoError(t, pool.PingContext(t.Context())) // This waits until database/sql has released the connection.
				})
				assertError(t, call(db), context.Canceled, "")
			})
		}
	})
}

func TestReadOnlyConnectionIsDiscarded(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		_, dsn := b.open(t)
		db := b.oneSession(t, dsn)
		for _, write := range []func() error{
			func() error { return do(db, "e", createOrder("e")) },
			func() error { return idempotency.Forget(t.Context(), db, "shop", "e") },
			func() error {
				_, err := idempotency.DoBatch(db, "shop", newEvents(1), createOrders)
				return err
			},
		} {
			requireNoError(t, db.Exec("SET SESSION TRANSACTION READ ONLY").Error)
			assertError(t, write(), nil, "connect to a writable primary")
			requireNoError(t, write())
		}

		db = b.oneSession(t, dsn+"&rejectReadOnly=true")
		requireNoError(t, db.Exec("SET SESSION TRANSACTION READ ONLY").Error)
		requireNoError(t, do(db, "e", createOrder("e")))
	})
}

// callsThatNeedAutocommit returns each kind of call that rejects a pool without autocommit. The inbox has a message for its worker.
func callsThatNeedAutocommit(t *testing.T, db *gorm.DB) map[string]func() error {
	ctx := t.Context()
	pool, err := db.DB()
	requireNoError(t, err)
	sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
	requireNoError(t, err)
	in, err := inbox.New(db, inbox.Config{Backoff: func(int) time.Duration { return time.Hour }})
	requireNoError(t, err)
	in.Handle("jobs", func(*gorm.DB, inbox.Message) error { return nil })
	return map[string]func() error{
		"Do":          func() error { return do(db, "e", createOrder("e")) },
		"joined Do":   func() error { return callModes["joined"](db, "e", createOrder("e")) },
		"DoBatch":     func() error { return errorOf(idempotency.DoBatch(db, "shop", newEvents(2), createOrders)) },
		"Replay":      func() error { return errorOf(idempotency.Replay(db, "shop", "e", nil)) },
		"CheckSchema": func() error { return idempotency.CheckSchema(ctx, db) },
		"SweepOnce":   func() error { return errorOf(sweeper.SweepOnce(ctx)) },
		"Up":          func() error { return migrations.Up(ctx, pool) },
		"Down":        func() error { return migrations.Down(ctx, pool, migrations.WithInbox()) },
		"Status":      func() error { return errorOf(migrations.Status(ctx, pool)) },
		"Validate":    func() error { return migrations.Validate(ctx, pool) },
		"doctor": func() error {
			report, err := doctor.Inspect(ctx, db)
			return errors.Join(err, fmt.Errorf("%+v", report))
		},
		"RunOnce": func() error {
			var lastError string
			err := in.RunOnce(ctx)
			readErr := db.Transaction(func(tx *gorm.DB) error {
				return tx.Raw("SELECT last_error FROM idempotency_keys_inbox").Scan(&lastError).Error
			})
			return errors.Join(err, readErr, errors.New(lastError))
		},
	}
}

func errorOf[T any](_ T, err error) error { return err }

// withoutAutocommit returns a pool of one such connection, on a database with a message in its inbox.
func (b backend) withoutAutocommit(t *testing.T) *gorm.DB {
	t.Helper()
	admin, dsn := b.open(t)
	pool, err := admin.DB()
	requireNoError(t, err)
	requireNoError(t, migrations.Up(t.Context(), pool, migrations.WithInbox()))
	in, err := inbox.New(admin, inbox.Config{})
	requireNoError(t, err)
	requireNoError(t, in.Add(admin, inbox.Message{Source: "jobs", ID: "1"}))
	return b.oneSession(t, dsn+"&autocommit=0")
}

func TestRejectionWithoutAutocommitLeavesNoTransaction(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db := b.withoutAutocommit(t)
		for name, call := range callsThatNeedAutocommit(t, db) {
			t.Run(name, func(t *testing.T) {
				assertError(t, call(), nil, "autocommit")
				if err := db.Exec("SET TRANSACTION READ WRITE").Error; err != nil {
					t.Errorf("a transaction is still open: %v", err)
				}
				requireNoError(t, db.Exec("ROLLBACK").Error)
			})
		}
	})
}

func TestWorkerLogsThatAutocommitIsOff(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db := b.withoutAutocommit(t)
		var logged strings.Builder
		db.Logger = logger.New(log.New(&logged, "", 0), logger.Config{LogLevel: logger.Warn})
		in, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
		in.Handle("jobs", func(*gorm.DB, inbox.Message) error { return nil })
		requireNoError(t, in.RunOnce(t.Context()))
		if !strings.Contains(logged.String(), "autocommit") {
			t.Errorf("got the log %q, want the setting", &logged)
		}
	})
}

// Without autocommit, any query of the application returns its connection to the pool inside a transaction.
func TestAutocommitIsNamedAfterTheApplicationsOwnQuery(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db := b.withoutAutocommit(t)
		calls := callsThatNeedAutocommit(t, db)
		calls["Lookup"] = func() error { return errorOf(idempotency.Lookup(t.Context(), db, "shop", "e")) }
		calls["Forget"] = func() error { return idempotency.Forget(t.Context(), db, "shop", "e") }
		for name, call := range calls {
			t.Run(name, func(t *testing.T) {
				requireNoError(t, db.Find(new([]Order)).Error)
				assertError(t, call(), nil, "autocommit")
			})
		}
	})
}
