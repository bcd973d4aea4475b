package operations

import (
	"context"
	"database/sql"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// busyPool is a pool of one connection that no delivery has used yet.
type busyPool struct {
	db   *gorm.DB
	pool *sql.DB
	// holder has the connection.
	holder *gorm.DB
	// lookups counts the lookups of a key. Each schema check begins with one.
	lookups atomic.Int64
}

func openBusyPool(t *testing.T) *busyPool {
	t.Helper()
	p := new(busyPool)
	countLookup := func(step string) {
		if step == "look up" {
			p.lookups.Add(1)
		}
	}
	steps := fixture.StepLogger{Interface: logger.Discard, AfterStep: countLookup}
	p.db = fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1, GORM: gorm.Config{Logger: steps}})
	pool, err := p.db.DB()
	fixture.RequireNoError(t, err)
	p.pool = pool
	p.holder = p.db.Begin()
	fixture.RequireNoError(t, p.holder.Error)
	return p
}

// startFirst starts the first delivery, and returns when it waits for the connection.
func (p *busyPool) startFirst(ctx context.Context, t *testing.T) *fixture.AsyncCall {
	t.Helper()
	call := fixture.StartCall(p.db.WithContext(ctx), "s", "first", nil, fixture.NoopHandler)
	fixture.Eventually(t, "the first delivery waits", func() bool { return p.pool.Stats().WaitCount > 0 })
	return call
}

func (p *busyPool) startOthers(count int) (calls []*fixture.AsyncCall) {
	for i := range count {
		calls = append(calls, fixture.StartCall(p.db, "s", strconv.Itoa(i), nil, fixture.NoopHandler))
	}
	time.Sleep(200 * time.Millisecond) // Nothing shows that they wait.
	return calls
}

// finish frees the connection, and requires that the calls succeed.
func (p *busyPool) finish(t *testing.T, calls ...*fixture.AsyncCall) {
	t.Helper()
	fixture.RequireNoError(t, p.holder.Commit().Error)
	for _, call := range calls {
		_, err := call.Wait(t)
		fixture.RequireNoError(t, err)
	}
}

// assertOneCheck takes the number of deliveries since lookups was zero.
func (p *busyPool) assertOneCheck(t *testing.T, deliveries int64) {
	t.Helper()
	checks := p.lookups.Load()
	if testdb.Of(t).Has(testdb.SQLite) { // It also looks up each key before the claim.
		checks -= deliveries
	}
	if checks > 1 {
		t.Errorf("got %d schema checks, want 1", checks)
	}
}

func TestWaitingDeliveriesShareTheSchemaCheck(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		p := openBusyPool(t)
		first := p.startFirst(t.Context(), t)
		p.finish(t, append(p.startOthers(299), first)...)
		p.assertOneCheck(t, 300)
	})
}

func TestCancelledSchemaCheckPassesToOneWaitingDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		p := openBusyPool(t)
		ctx, cancel := context.WithCancel(t.Context())
		first := p.startFirst(ctx, t)
		others := p.startOthers(20)
		cancel()
		_, err := first.Wait(t)
		fixture.RequireError(t, err, context.Canceled)

		p.lookups.Store(0)
		p.finish(t, others...)
		p.assertOneCheck(t, 20)
	})
}

func TestDeliveryStopsWaitingForASchemaCheckWhenItsContextEnds(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		p := openBusyPool(t)
		first := p.startFirst(t.Context(), t)
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		fixture.RequireError(t, fixture.ViaDo(p.db.WithContext(ctx), "second", fixture.MustNotRun(t)), context.DeadlineExceeded)
		p.finish(t, first)
	})
}

func TestJoinedCallDoesNotWaitForASchemaCheckThatNeedsItsConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		p := openBusyPool(t)
		first := p.startFirst(t.Context(), t)
		_, err := fixture.StartCall(p.holder, "s", "joined", nil, fixture.NoopHandler).Wait(t)
		fixture.RequireNoError(t, err)
		p.finish(t, first)
	})
}
