package transactions

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// assertInHandler also checks that OnCommit agrees: it calls its function immediately only outside a handler.
func assertInHandler(ctx context.Context, t *testing.T, where string, want bool) {
	t.Helper()
	if got := idempotency.InHandler(ctx); got != want {
		t.Errorf("%s: got %t, want %t", where, got, want)
	}
	called := make(chan struct{}, 1)
	_ = idempotency.OnCommit(ctx, func(context.Context) { called <- struct{}{} }) // It fails in a caller's transaction.
	if immediately := len(called) == 1; immediately == want {
		t.Errorf("%s: OnCommit called its function immediately: got %t, want %t", where, immediately, !want)
	}
}

func TestInHandlerFindsTheHandlerAsOnCommitDoes(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		none := context.Background()
		running := make(chan struct{})
		var otherRequest sync.WaitGroup
		otherRequest.Go(func() {
			<-running
			assertInHandler(none, t, "in another request", false)
		})

		var handlerCtx context.Context
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			close(running)
			otherRequest.Wait()
			handlerCtx = tx.Statement.Context //nolint:fatcontext // Nothing is nested.
			assertInHandler(handlerCtx, t, "with the handler's context", true)
			assertInHandler(none, t, "without a context", true)
			assertInHandler(idempotency.WithoutScope(handlerCtx), t, "with WithoutScope", false)
			return errors.Join(
				fixture.GlobalHandle(db, tx).Transaction(func(*gorm.DB) error {
					assertInHandler(none, t, "in a store's transaction", true)
					return nil
				}),
				fixture.OnGoroutine(func() error {
					assertInHandler(handlerCtx, t, "on a goroutine", true)
					assertInHandler(none, t, "on a goroutine without a context", !testdb.IsContextOnly())
					return nil
				}),
			)
		}))
		assertInHandler(handlerCtx, t, "after the commit", false)
	})
}

func TestInHandlerIsFalseAroundAHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			assertInHandler(tx.Statement.Context, t, "in the application's transaction", false)
			return nil
		}))
		before := idempotency.WithBefore(func(ctx context.Context, _ string) error {
			assertInHandler(ctx, t, "in WithBefore", false)
			return nil
		})
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			return idempotency.OnCommit(tx.Statement.Context, func(context.Context) {
				assertInHandler(context.Background(), t, "in OnCommit", false)
			})
		}, before)
		fixture.RequireNoError(t, err)
	})
}

// A goroutine of a failed handler may have read rows that are gone. Asking must not let its next write through.
func TestInHandlerAfterTheHandlerHasFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		failed := make(chan struct{})
		var late sync.WaitGroup
		fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			for _, ctx := range []context.Context{tx.Statement.Context, context.Background()} {
				late.Go(func() {
					<-failed
					if !idempotency.InHandler(ctx) {
						t.Errorf("%v: got false, want true", ctx)
					}
					fixture.AssertError(t, fixture.WriteOrder(db.WithContext(context.WithoutCancel(ctx))), idempotency.ErrRefused)
				})
			}
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		close(failed)
		late.Wait()
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestInHandlerSendsNoStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			trace.Drain()
			if !idempotency.InHandler(tx.Statement.Context) || !idempotency.InHandler(context.Background()) {
				t.Error("got false, want true")
			}
			trace.AssertNoStatements(t)
			return nil
		}))
	}, testdb.PostgreSQL)
}

// BenchmarkInHandler measures the call without a context, which is the slowest way to find a handler.
func BenchmarkInHandler(b *testing.B) {
	const otherHandlers = 8
	db := fixture.OpenDB(b, fixture.DBOptions{})
	measure := func(b *testing.B, want bool) {
		b.Helper()
		b.ReportAllocs()
		for b.Loop() {
			if idempotency.InHandler(context.Background()) != want {
				b.Fatalf("got %t", !want)
			}
		}
	}
	b.Run("no handler runs", func(b *testing.B) { measure(b, false) })

	var started, handlers sync.WaitGroup
	release := make(chan struct{})
	defer handlers.Wait()
	defer close(release)
	started.Add(otherHandlers)
	for i := range otherHandlers {
		handlers.Go(func() {
			fixture.AssertNoError(b, fixture.ViaDo(db, fmt.Sprint(i), func(*gorm.DB) error {
				started.Done()
				<-release
				return nil
			}))
		})
	}
	started.Wait()

	b.Run("inside a handler", func(b *testing.B) {
		fixture.RequireError(b, fixture.ViaDo(db, "measured", func(*gorm.DB) error {
			measure(b, true)
			return idempotency.ErrSkip // This leaves no key, so the benchmark can be repeated.
		}), idempotency.ErrSkip)
	})
	b.Run("outside while others run", func(b *testing.B) { measure(b, false) })
	b.Run("outside on all cores", func(b *testing.B) {
		b.RunParallel(func(pb *testing.PB) {
			for pb.Next() {
				idempotency.InHandler(context.Background())
			}
		})
	})
}
