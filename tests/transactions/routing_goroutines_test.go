package transactions

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"runtime/pprof"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// goroutineStarters are ways for handler code to start a goroutine without passing it the handler's context.
var goroutineStarters = map[string]func(db *gorm.DB, fn func()){
	"by the handler": func(_ *gorm.DB, fn func()) { go fn() },
	"by a goroutine that has exited": func(_ *gorm.DB, fn func()) {
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			go func() {
				<-ended
				fn()
			}()
		}()
	},
	"in a transaction that has ended": func(db *gorm.DB, fn func()) {
		ended := make(chan struct{})
		defer close(ended)
		_ = db.Transaction(func(*gorm.DB) error {
			go func() {
				<-ended
				fn()
			}()
			return fixture.ErrRollback
		})
	},
	"in a delivery that has succeeded": func(db *gorm.DB, fn func()) {
		ended := make(chan struct{})
		defer close(ended)
		_, _ = idempotency.Do(db, "s", rand.Text(), nil, func(*gorm.DB) error {
			go func() {
				<-ended
				fn()
			}()
			return nil
		})
	},
}

// The write of a goroutine that the handler has started, and waits for, can neither join nor run outside.
func TestAwaitedGoroutineWithoutHandlerContextIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, start := range goroutineStarters {
			_, err := idempotency.Do(db, "s", name, nil, func(*gorm.DB) error {
				written := make(chan error)
				for _, ctx := range []context.Context{context.Background(), t.Context()} {
					start(db, func() { written <- db.WithContext(ctx).Create(&fixture.Order{Event: name}).Error })
					fixture.AssertError(t, <-written, idempotency.ErrRefused)
				}
				return nil
			})
			fixture.RequireError(t, err, idempotency.ErrRefused)
			fixture.AssertOrderCount(t, db, name, 0)
		}
	}, testdb.GoroutineFallback)
}

// A worker that predates the handler also serves other callers. Without the handler's context, it writes outside the
// handler's transaction.
func TestPreexistingWorkerJoinsOnlyWithHandlerContext(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		jobs := make(chan context.Context)
		done := make(chan error)
		defer close(jobs)
		go func() {
			for ctx := range jobs {
				done <- db.WithContext(ctx).Create(&fixture.Order{Event: "e"}).Error
			}
		}()
		for want, ctx := range []func(tx *gorm.DB) context.Context{
			func(tx *gorm.DB) context.Context { return tx.Statement.Context },
			func(*gorm.DB) context.Context { return context.Background() },
		} {
			_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				jobs <- ctx(tx)
				fixture.RequireNoError(t, <-done)
				return fixture.ErrRollback
			})
			fixture.RequireError(t, err, fixture.ErrRollback)
			fixture.AssertOrderCount(t, db, "e", int64(want))
		}
	}, testdb.RowLocks)
}

// When a handler returns, the delivery waits for transactions that its goroutines have in progress. Afterwards those
// goroutines are independent, and do not join later handlers.
func TestGoroutineIsDetachedAfterHandlerCommits(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		write := make(chan struct{})
		written := make(chan error)
		defer close(write)
		_, err := idempotency.Do(db, "s", "first", nil, func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			begun := make(chan struct{})
			go func() {
				written <- store.Transaction(func(tx *gorm.DB) error {
					err := tx.Create(&fixture.Order{Event: "middle"}).Error
					close(begun)
					<-write
					return errors.Join(err, store.Create(&fixture.Order{Event: "middle"}).Error)
				})
				for range write {
					written <- db.Create(&fixture.Order{Event: "e"}).Error
				}
			}()
			<-begun
			go func() { write <- struct{}{} }()
			return nil
		})
		fixture.RequireNoError(t, errors.Join(err, <-written))
		fixture.AssertOrderCount(t, db, "middle", 2)
		_, err = idempotency.Do(db, "s", "second", nil, func(*gorm.DB) error {
			write <- struct{}{}
			fixture.RequireNoError(t, <-written)
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.RowLocks)
}

// A redelivery starts the goroutine of a rolled-back handler again, so the original goroutine's write is rejected.
func TestGoroutineOfRolledBackHandlerIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		written := make(chan error)
		deliver := map[string]func(handler func(*gorm.DB) error) error{
			"standalone": func(handler func(*gorm.DB) error) error {
				_, err := idempotency.Do(db, "s", "e", nil, handler)
				return err
			},
			"joined": func(handler func(*gorm.DB) error) error {
				return db.Transaction(func(tx *gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "e", nil, handler)
					return err
				})
			},
		}
		for name, deliver := range deliver {
			ended := make(chan struct{})
			err := deliver(func(*gorm.DB) error {
				go func() {
					<-ended
					written <- db.Transaction(fixture.WriteOrder)
					// Only the first write is rejected, because this may be a shared worker that the handler started
					// lazily.
					written <- db.Transaction(fixture.WriteOrder)
				}()
				return fixture.ErrRollback
			})
			close(ended)
			fixture.RequireError(t, err, fixture.ErrRollback)
			var rejected *idempotency.RefusedError
			if err := <-written; !errors.As(err, &rejected) || rejected.EventID != "e" || rejected.Caller == "" {
				t.Errorf("%s: got %v, want a RefusedError with the event and the caller", name, err)
			}
			fixture.RequireNoError(t, <-written)
		}
		fixture.AssertOrderCount(t, db, "e", int64(len(deliver)))
	}, testdb.GoroutineFallback)
}

// A goroutine that the handler only started can write to another database, and a delivery that it makes is independent
// of the handler.
func TestGoroutineCanRunIndependentDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, prepared := range []bool{false, true} {
			db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{PrepareStmt: prepared}})
			otherDB := fixture.OpenDB(t, fixture.DBOptions{})
			_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
				done := make(chan error)
				go func() {
					_, err := idempotency.Do(db, "s", "own", nil, fixture.WriteOrder)
					done <- errors.Join(err, fixture.WriteOrder(otherDB), otherDB.Transaction(func(tx *gorm.DB) error {
						_, err := idempotency.Do(tx, "s", "e", nil, fixture.WriteOrder)
						return err
					}))
				}()
				fixture.RequireNoError(t, <-done)
				return fixture.ErrRollback
			})
			fixture.RequireError(t, err, fixture.ErrRollback)
			fixture.AssertOrderCount(t, db, "e", 1)
			fixture.AssertOrderCount(t, otherDB, "e", 2)
		}
	}, testdb.RowLocks)
}

// The application's profiler labels are preserved, inside the handler and afterwards.
func TestProfilerLabelsArePreserved(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		labels := pprof.Labels("tenant", "7")
		pprof.Do(t.Context(), labels, func(ctx context.Context) {
			_, err := idempotency.Do(db.WithContext(ctx), "s", "e", nil, func(tx *gorm.DB) error {
				ctx := tx.Statement.Context
				if tenant, _ := pprof.Label(ctx, "tenant"); tenant != "7" {
					t.Errorf("got tenant label %q, want 7", tenant)
				}
				pprof.Do(ctx, pprof.Labels("route", "/orders"), func(context.Context) {})
				written := make(chan error)
				go func() { written <- fixture.WriteOrder(db) }()
				return <-written
			})
			fixture.RequireError(t, err, idempotency.ErrRefused) // Without the labels, the write would have escaped.
			fixture.AssertOrderCount(t, db, "e", 0)
		})
	}, testdb.GoroutineFallback)
}

// The timeout ends the transaction while the handler is still running. The handler's goroutine must stay linked to it,
// even without profiler labels, or its next write would commit on the pool.
func TestTimedOutHandlerWithoutLabelsCannotWrite(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{HandlerTimeout: 50 * time.Millisecond}})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		_, err = idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
			pprof.SetGoroutineLabels(context.Background())
			fixture.Eventually(t, "the timeout releases the connection", func() bool { return pool.Stats().InUse == 0 })
			return fixture.WriteOrder(db)
		})
		fixture.RequireError(t, err, idempotency.ErrHandlerTimeout)
		fixture.AssertOrderCount(t, db, "e", 0)

		fixture.RequireNoError(t, fixture.WriteOrder(db))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// A testify mock formats each of its arguments, on any goroutine. That must not read the handler's state.
func TestHandlerContextCanBeFormatted(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		fixture.RequireNoError(t, enter(fixture.OpenDB(t, fixture.DBOptions{}), "e", func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			formatted := make(chan string)
			go func() { formatted <- fmt.Sprintf("%v %v", ctx, idempotency.WithoutScope(ctx)) }()
			err := fixture.WriteOrder(tx)
			if text := <-formatted; strings.Contains(text, "&{") || strings.Contains(text, "PANIC") {
				t.Errorf("got %s, want the names of the contexts", text)
			}
			return err
		}))
	})
}
