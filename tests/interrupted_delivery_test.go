package tests

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// A handler that panics, or exits through runtime.Goexit as t.FailNow does, leaves no write, key, lock or connection
// behind. The panic propagates unchanged.
func TestPanicOrGoexitRollsBackDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		type panicked struct{ value any }
		exits := map[string]func(){"panic": func() { panic(panicked{value: "value"}) }, "Goexit": runtime.Goexit}
		for depth, deliver := range map[string]func(db *gorm.DB, handler func(*gorm.DB) error) error{
			"standalone": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "e", nil, handler)
				return err
			},
			"nested": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "outer", nil, func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "e", nil, handler)
					return err
				})
				return err
			},
			"in a nested transaction": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error { return tx.Transaction(handler) })
				return err
			},
			"joined": func(db *gorm.DB, handler func(*gorm.DB) error) error {
				return db.Transaction(func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "e", nil, handler)
					return err
				})
			},
		} {
			for name, exit := range exits {
				observed := &observationRecorder{}
				db := openDB(t, dbOptions{config: idempotency.Config{Observe: observed.add}})
				recovered := make(chan any, 1)
				go func() {
					defer func() { recovered <- recover() }()
					err := deliver(db, func(tx *gorm.DB) error {
						_ = idempotency.AfterCommit(tx, func(context.Context) { t.Error("the AfterCommit callback ran") })
						assertNoError(t, writeOrder(tx))
						exit()
						return nil
					})
					t.Errorf("%s, %s: the call returned %v, want it not to return", name, depth, err)
				}()
				var want any
				if name == "panic" {
					want = panicked{value: "value"}
				}
				if value := <-recovered; value != want {
					t.Errorf("%s, %s: recovered %v, want %v", name, depth, value, want)
				}
				if failed := observed.ofKind(idempotency.Failed); len(failed) == 0 || len(failed) != len(observed.all) {
					t.Errorf("%s, %s: got observations %+v, want only failures", name, depth, observed.all)
				}
				assertNoKey(t, db, "s", "outer")
				requireRolledBack(t, db, errRollback)
			}
		}
	})
}

// After recovering from a panic in a joined call, the caller can still use its transaction, and the call's writes are
// gone.
func TestCallerTxIsUsableAfterJoinedCallPanics(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		err := db.Transaction(func(tx *gorm.DB) error {
			func() {
				defer func() { _ = recover() }()
				_, _ = idempotency.Do(tx, "s", "e", nil, func(tx *gorm.DB) error {
					panic(errors.Join(writeOrder(tx), tx.Exec(invalidQuery).Error))
				})
			}()
			return insertOrder(tx, "caller")
		})
		requireNoError(t, err)
		assertOrderCount(t, db, "caller", 1)
		requireRolledBack(t, db, errRollback)
	})
}

// A cancellation between storing the response and the end of the commit keeps the delivery atomic. The outcome is
// unknown only if COMMIT was already in transit.
func TestCancellationDuringCommitIsAtomic(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		completed := func() {}
		db, trace := openTraced(t, dbOptions{
			dsn: dsn,
			gorm: gorm.Config{Logger: stepLogger{
				Interface: logger.Discard,
				afterStep: func(step string) {
					if step == "complete" {
						completed()
					}
				},
			}},
		})
		other := openDB(t, dbOptions{dsn: dsn})
		for round := range 3 * 50 {
			id := fmt.Sprintf("e%d", round)
			ctx, cancel := context.WithCancel(t.Context())
			completed = func() {}
			trace.beforeEach(nil)
			switch round % 3 {
			case 0:
				completed = cancel
			case 1:
				completed = func() { time.AfterFunc(rand.N(2*time.Millisecond), cancel) }
			case 2:
				trace.beforeStep("commit", func(*pgx.Conn) { cancel() })
			}
			_, err := idempotency.Do(db.WithContext(ctx), "s", id, nil, placeOrder(id))
			cancel()
			// Use one statement, because the server may still be committing.
			rows := queryValue[int](t, other, `SELECT (SELECT count(*) FROM idempotency_keys WHERE event_id = ?) +
				(SELECT count(*) FROM orders WHERE event = ?)`, id, id)
			unknown := errors.Is(err, idempotency.ErrOutcomeUnknown)
			committed := rows == 2 && (err == nil || unknown)
			rolledBack := rows == 0 && err != nil
			if !committed && !rolledBack {
				t.Errorf("round %d: got %d rows and error %v, want both rows or neither, consistent with the error",
					round, rows, err)
			}
			if err != nil && !errors.Is(err, context.Canceled) {
				t.Errorf("round %d: got %v, want nil or context.Canceled", round, err)
			}
			cancelledBeforeCommit := round%3 == 0
			if cancelledBeforeCommit && (err == nil || unknown) {
				t.Errorf("round %d: got %v, want a rollback with a known outcome", round, err)
			}
			_, err = idempotency.Do(other, "s", id, nil, placeOrder(id), idempotency.WithWait(longTimeout))
			requireNoError(t, err)
			assertOrderCount(t, other, id, 1)
		}
		requirePoolIdle(t, db)
	})
}
