package transactions

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// publisher writes a row and then publishes a job, whose worker runs immediately.
type publisher struct {
	t  *testing.T
	db *gorm.DB
	// seen has the number of orders that each job found.
	seen []int64
}

func (p *publisher) schedule(ctx context.Context) error {
	if err := fixture.WriteOrder(p.db.WithContext(ctx)); err != nil {
		return err
	}
	return idempotency.OnCommit(ctx, p.publish)
}

func (p *publisher) publish(ctx context.Context) {
	p.seen = append(p.seen, fixture.CountOrders(p.t, p.db.WithContext(idempotency.WithoutScope(ctx)), "e"))
}

func (p *publisher) assertSeen(want ...int64) {
	p.t.Helper()
	if !slices.Equal(p.seen, want) {
		p.t.Errorf("the jobs found %v orders, want %v", p.seen, want)
	}
}

func TestOnCommitPublishesAfterTheWriteIsVisible(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		p := &publisher{t: t, db: fixture.OpenDB(t, fixture.DBOptions{})}
		fixture.RequireNoError(t, p.schedule(t.Context()))
		p.assertSeen(1)

		handler := func(tx *gorm.DB) error {
			return errors.Join(
				p.schedule(tx.Statement.Context),
				p.schedule(fixture.GlobalHandle(p.db, tx).Statement.Context),
				fixture.OnGoroutine(func() error { return p.schedule(tx.Statement.Context) }),
			)
		}
		fixture.RequireFailure(t, enter(p.db, "e", func(tx *gorm.DB) error { return errors.Join(handler(tx), fixture.ErrRollback) }), fixture.ErrRollback)
		err := enter(p.db, "e", handler)
		if strings.HasSuffix(t.Name(), "/joined") {
			fixture.RequireUnsupported(t, err)
			p.assertSeen(1)
			return
		}
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, enter(p.db, "e", handler))
		p.assertSeen(1, 4, 4, 4)
	})
}

func TestOnCommitIsDiscardedWithANestedTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, contextOnly := range []bool{false, true} {
			p := &publisher{t: t, db: fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: contextOnly}})}
			fixture.RequireNoError(t, fixture.ViaDo(p.db, "e", func(tx *gorm.DB) error {
				ctx := tx.Statement.Context
				for _, result := range []error{fixture.ErrRollback, nil} {
					work := func(tx *gorm.DB) error {
						fixture.AssertNoError(t, fixture.WriteOrder(tx))
						fixture.AssertNoError(t, idempotency.OnCommit(ctx, p.publish))
						return result
					}
					fixture.AssertError(t, tx.Transaction(work), result)
					fixture.AssertError(t, p.db.WithContext(ctx).Transaction(work), result)
					fixture.AssertError(t, fixture.ViaDo(tx, "inner", work), result)
				}
				return idempotency.OnCommit(context.Background(), p.publish)
			}))
			p.assertSeen(3, 3, 3, 3)
		}
	})
}

func TestOnCommitSurvivesTheRollbackOfAReadingTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		p := &publisher{t: t, db: fixture.OpenDB(t, fixture.DBOptions{})}
		fixture.RequireNoError(t, fixture.ViaDo(p.db, "e", func(tx *gorm.DB) error {
			reading := p.db.Begin()
			defer reading.Rollback()
			fixture.AssertOrderCount(t, reading, "e", 0)
			return p.schedule(tx.Statement.Context)
		}))
		p.assertSeen(1)
	})
}

func TestOnCommitRunsImmediatelyOutsideTheTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		assertImmediate := func(ctx context.Context, where string) {
			ran := false
			fixture.AssertNoError(t, idempotency.OnCommit(ctx, func(context.Context) { ran = true }))
			if !ran {
				t.Errorf("%s: the function has not run", where)
			}
		}
		before := idempotency.WithBefore(func(ctx context.Context, _ string) error {
			assertImmediate(ctx, "in WithBefore")
			return nil
		})
		var finished *gorm.DB
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			finished = tx
			assertImmediate(idempotency.WithoutScope(tx.Statement.Context), "with WithoutScope")
			return idempotency.OnCommit(tx.Statement.Context, func(ctx context.Context) { assertImmediate(ctx, "in OnCommit") })
		}, before)
		fixture.RequireNoError(t, err)
		assertImmediate(finished.Statement.Context, "after the commit")
		fixture.RequireUnsupported(t, idempotency.OnCommit(t.Context(), nil))
	})
}

func TestOnCommitIsRejectedAfterTheHandlerHasFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		p := &publisher{t: t, db: fixture.OpenDB(t, fixture.DBOptions{})}
		failed := make(chan struct{})
		results := make(chan error)
		fixture.RequireError(t, fixture.ViaDo(p.db, "e", func(tx *gorm.DB) error {
			for _, ctx := range []context.Context{tx.Statement.Context, context.Background()} {
				go func() {
					<-failed
					results <- idempotency.OnCommit(ctx, p.publish)
				}()
			}
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		close(failed)
		fixture.AssertError(t, <-results, idempotency.ErrNoScope)
		fixture.AssertError(t, <-results, idempotency.ErrNoScope)
		p.assertSeen()
	}, testdb.GoroutineFallback)
}

// announcedOrder publishes a job from its hook.
type announcedOrder struct {
	ID    uint
	Event string

	publisher *publisher
}

func (*announcedOrder) TableName() string { return "orders" }

func (o *announcedOrder) AfterCreate(tx *gorm.DB) error {
	return idempotency.OnCommit(tx.Statement.Context, o.publisher.publish)
}

func TestOnCommitInAHookWaitsOnlyInsideAHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		p := &publisher{t: t, db: db}
		create := func(db *gorm.DB) error { return db.Create(&announcedOrder{Event: "e", publisher: p}).Error }
		fixture.RequireNoError(t, create(db))
		p.assertSeen(0)
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", create))
		p.assertSeen(0, 2)
	})
}

// No duplicate repeats the function, so its log entry is all that an operator has.
func TestPanicInOnCommitNamesItsEventAndLine(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{Logger: logs}})
		var line string
		handler := func(tx *gorm.DB) error {
			return idempotency.OnCommit(tx.Statement.Context, func(context.Context) {
				_, file, number, _ := runtime.Caller(0)
				line = fmt.Sprintf("%s:%d", file, number+2)
				regexp.MustCompile(fmt.Sprint("(", fixture.Secret)) // The panic begins in the standard library, and its value has the argument.
			})
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "stored", fixture.NoopHandler))
		fixture.RequireNoError(t, fixture.ViaDo(db, "single", handler))
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("stored", "a", "b"), func(tx *gorm.DB, _ []idempotency.Event) error { return handler(tx) })
		fixture.RequireNoError(t, err)

		entries := logs.LinesAt("error")
		if len(entries) != 2 {
			t.Fatalf("got the errors %q, want two", entries)
		}
		for i, events := range []string{`event "single" of source "s"`, `events ["a" "b"] of source "s"`} {
			if !strings.Contains(entries[i], events) || !strings.Contains(entries[i], line) || strings.Contains(entries[i], fixture.Secret) {
				t.Errorf("got %q, want %s and %s, without the panic's value", entries[i], events, line)
			}
		}
	})
}
