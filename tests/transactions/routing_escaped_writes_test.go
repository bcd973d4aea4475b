package transactions

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// writeHere creates an order, and returns how a warning about that write begins. On SQLite, a write outside a running
// handler fails, which is worth the same warning.
func writeHere(db *gorm.DB) (warning string) {
	db.Create(&fixture.Order{Event: "e"})
	_, file, line, _ := runtime.Caller(0)
	return fmt.Sprintf("the write at %s:%d ran outside the transaction", file, line-1)
}

// openLogged opens a database whose writers do not wait long for SQLite's lock.
func openLogged(t *testing.T, config idempotency.Config) (db *gorm.DB, dsn string, logs *fixture.LogRecorder) {
	t.Helper()
	logs = &fixture.LogRecorder{}
	config.Wait = fixture.LongTimeout // An earlier failure may still be being recorded, under SQLite's lock.
	dsn = testdb.Of(t).DSN(t)
	if testdb.Of(t).Name == "sqlite" {
		dsn = fixture.WithShortBusyTimeout(dsn)
	}
	return fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: config, GORM: gorm.Config{Logger: logs}}), dsn, logs
}

func TestRollbackLogsEachEscapedWriteOnce(t *testing.T) {
	t.Parallel()
	unrelated := withTraceID(context.Background())
	for name, test := range map[string]struct {
		config idempotency.Config
		// handle returns the handle to write with. second is another pool, and caller the caller's context.
		handle func(caller context.Context, db, second *gorm.DB) *gorm.DB
	}{
		"unrelated context": {
			handle: func(_ context.Context, db, _ *gorm.DB) *gorm.DB { return db.WithContext(unrelated) },
		},
		"second pool": {
			handle: func(_ context.Context, _, second *gorm.DB) *gorm.DB { return second },
		},
		"second pool and unrelated context": {
			handle: func(_ context.Context, _, second *gorm.DB) *gorm.DB { return second.WithContext(unrelated) },
		},
		"ContextOnly and the caller's context": {
			config: idempotency.Config{ContextOnly: true},
			handle: func(caller context.Context, db, _ *gorm.DB) *gorm.DB { return db.WithContext(caller) },
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				db, dsn, logs := openLogged(t, test.config)
				second := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: test.config})
				caller, cancel := context.WithTimeout(withTraceID(t.Context()), time.Minute)
				defer cancel()
				var warning string
				write := func() error {
					warning = writeHere(test.handle(caller, db, second))
					return nil
				}
				handler := func(*gorm.DB) error { return fixture.OnGoroutine(write) }
				fixture.RequireNoError(t, fixture.ViaDo(db.WithContext(caller), "commits", handler))
				fixture.AssertWarnings(t, logs)
				for range 2 {
					fixture.RequireError(t, fixture.ViaDo(db.WithContext(caller), "fails", func(tx *gorm.DB) error {
						return errors.Join(fixture.ViaDo(tx, "inner", handler), fixture.ErrRollback)
					}), fixture.ErrRollback)
				}
				fixture.AssertWarnings(t, logs, warning)
			}, testdb.GoroutineFallback)
		})
	}
}

func TestContextOnlyLogsAWriteOutsideTheTransactionImmediately(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, _, logs := openLogged(t, idempotency.Config{ContextOnly: true})
		var warning string
		fixture.RequireNoError(t, enter(db, "commits", func(tx *gorm.DB) error {
			fixture.CountOrders(t, db, "e")
			writeHere(db.WithContext(idempotency.WithoutScope(t.Context())))
			writeHere(tx)
			fixture.AssertWarnings(t, logs)
			warning = writeHere(db)
			fixture.AssertWarnings(t, logs, warning)
			return nil
		}))
		fixture.RequireFailure(t, enter(db, "fails", func(*gorm.DB) error {
			writeHere(db)
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		fixture.AssertWarnings(t, logs, warning)
	})
}

func TestWriteThatEscapesAfterTheRollbackIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _, logs := openLogged(t, idempotency.Config{})
		failed := make(chan struct{})
		warning := make(chan string)
		fixture.RequireError(t, fixture.ViaDo(db.WithContext(withTraceID(t.Context())), "e", func(*gorm.DB) error {
			go func() {
				<-failed
				warning <- writeHere(db.WithContext(withTraceID(context.Background())))
			}()
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		close(failed)
		fixture.AssertWarnings(t, logs, <-warning)
	}, testdb.GoroutineFallback)
}

func TestRollbackDoesNotLogReadsOrOtherWork(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, contextOnly := range []bool{false, true} {
			db, _, logs := openLogged(t, idempotency.Config{ContextOnly: contextOnly})
			caller := withTraceID(t.Context())
			unrelated := withTraceID(context.Background())
			started := make(chan struct{})
			written := make(chan struct{})
			go func() {
				defer close(written)
				<-started
				writeHere(db)
				writeHere(db.WithContext(unrelated))
			}()
			fixture.RequireError(t, fixture.ViaDo(db.WithContext(caller), "e", func(*gorm.DB) error {
				close(started)
				<-written
				return fixture.OnGoroutine(func() error {
					fixture.CountOrders(t, db.WithContext(caller), "e")
					fixture.CountOrders(t, db.WithContext(unrelated), "e")
					writeHere(db.WithContext(idempotency.WithoutScope(caller)))
					return fixture.ErrRollback
				})
			}), fixture.ErrRollback)
			fixture.AssertWarnings(t, logs)
		}
	})
}
