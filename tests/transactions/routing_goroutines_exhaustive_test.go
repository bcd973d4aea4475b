//go:build exhaustive

package transactions

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A goroutine's writes join the transaction, even while the handler is using its tx.
func TestGoroutinesWriteConcurrentlyWithHandlerTx(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		const rounds = 200
		for n := range rounds {
			_, err := idempotency.Do(db, "s", fmt.Sprint(n), nil, func(tx *gorm.DB) error {
				errs := make([]error, 3)
				var goroutines sync.WaitGroup
				for i := range errs {
					goroutines.Go(func() {
						time.Sleep(time.Duration(n*i) * time.Microsecond)
						errs[i] = fixture.WriteOrder(db.WithContext(tx.Statement.Context))
					})
				}
				err := errors.Join(fixture.WriteOrder(tx), fixture.WriteOrder(tx), fixture.WriteOrder(tx))
				goroutines.Wait()
				return errors.Join(err, errors.Join(errs...))
			})
			fixture.RequireNoError(t, err)
		}
		fixture.AssertOrderCount(t, db, "e", 6*rounds)
	})
}

// A goroutine that outlives its handler writes in the transaction while it is open, and independently afterwards. Every
// write that reported success is committed, unless the delivery fails. After a failed delivery, the goroutine's writes
// are rejected.
func TestGoroutineThatOutlivesItsHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		// The library inspects statements only while some handler is running.
		fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{}), "s", "another", nil)
		for n := range 20 {
			id := fmt.Sprint(n)
			ended := make(chan struct{})
			stopped := make(chan struct{})
			var succeeded atomic.Int64
			var lastErr error
			_, err := idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
				db := db.WithContext(tx.Statement.Context)
				go func() {
					defer close(stopped)
					for last := false; !last; {
						select {
						case <-ended:
							last = true
						default:
						}
						lastErr = db.Create(&fixture.Order{Event: id}).Error
						if lastErr == nil {
							succeeded.Add(1)
						}
					}
				}()
				fixture.Eventually(t, "the goroutine writes", func() bool { return succeeded.Load() > 0 })
				if n%4 == 0 {
					return fixture.ErrRollback
				}
				return nil
			})
			close(ended)
			<-stopped
			if err == nil {
				fixture.RequireNoError(t, lastErr)
				fixture.AssertOrderCount(t, db, id, succeeded.Load())
			} else {
				fixture.RequireError(t, lastErr, idempotency.ErrRefused)
				fixture.AssertNoKey(t, db, "s", id)
				fixture.AssertOrderCount(t, db, id, 0)
			}
		}
	})
}

// A handler whose transaction was used by other handles leaks no goroutines. This test is not parallel, because it
// counts all goroutines.
func TestHandlerLeaksNoGoroutines(t *testing.T) { //nolint:paralleltest // see above
	var oneDatabase sync.Mutex
	testdb.Each(t, func(t *testing.T) {
		oneDatabase.Lock()
		t.Cleanup(oneDatabase.Unlock)
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		fixture.RequireProcessed(t, db, "first")
		before := runtime.NumGoroutine()
		for n := range 20 {
			id := fmt.Sprint(n)
			handler := func(*gorm.DB) error {
				_, err := idempotency.Tx(db)
				return errors.Join(err, fixture.WriteOrder(db))
			}
			_, err := idempotency.Do(db, "s", id, nil, handler)
			fixture.RequireNoError(t, err)
			fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx, "s", "joined "+id, nil, func(*gorm.DB) error {
					_, err := idempotency.Do(tx, "s", "joined "+id, nil, fixture.MustNotRun(t))
					fixture.RequireError(t, err, idempotency.ErrReentrant)
					return handler(tx)
				})
				return err
			}))
		}
		fixture.Eventually(t, "the goroutines end", func() bool { return runtime.NumGoroutine() < before+20 })
	}, testdb.GoroutineFallback)
}

func TestGoroutineWithASiblingSpanJoins(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		enter = withoutDisconnect(t, enter)
		db := fixture.OpenDB(t, fixture.DBOptions{})
		request := inRequest(t, db).Statement.Context
		for _, result := range []error{fixture.ErrRollback, nil} {
			err := enter(db.WithContext(withTraceID(request)), "e", func(*gorm.DB) error {
				fixture.AssertNoError(t, fixture.OnGoroutine(func() error { return fixture.WriteOrder(db.WithContext(withTraceID(request))) }))
				return result
			})
			fixture.RequireFailure(t, err, result)
		}
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// The application's context has a custom type and no values. The tracer's value must not make it look unrelated.
func TestTracedGoroutineWithACustomContextDoesNotEscape(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		startSpan := func(db *gorm.DB) { db.Statement.Context = withTraceID(db.Statement.Context) }
		fixture.RequireNoError(t, db.Callback().Create().Before("idempotency:handler:begin").Register("tracer", startSpan))
		fixture.RequireNoError(t, db.Callback().Raw().Before("idempotency:handler").Register("tracer", startSpan))
		application := &frameworkContext{Context: context.Background()}
		fixture.RequireFailure(t, enter(db.WithContext(withTraceID(application)), "e", func(*gorm.DB) error {
			for _, name := range []string{"Create", "Exec"} {
				fixture.AssertError(t, fixture.OnGoroutine(func() error { return lateWrites[name](db.WithContext(application)) }), idempotency.ErrRefused)
			}
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// The span's value must not make a context that derives from the caller's look like that of another request.
func TestTraceDoesNotChangeWhichStatementsJoin(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: new(spanRecorder).config()})
		caller := withTraceID(t.Context())
		fixture.RequireFailure(t, enter(db.WithContext(caller), "e", func(*gorm.DB) error {
			write := func() error { return fixture.WriteOrder(db.WithContext(withTraceID(caller))) }
			return errors.Join(write(), fixture.OnGoroutine(write), fixture.ErrRollback)
		}), fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}
