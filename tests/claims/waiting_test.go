package claims

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A duplicate's outcome depends on the first delivery: a replay if that commits, its own attempt if that fails, and
// ErrInFlight if that is still running. A key is never taken over because of its age. The deliveries contend either in
// the database or within one process.
func TestDuplicateOutcomeDependsOnFirstDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, name := range []string{"same process", "another process"} {
			for outcome, test := range map[string]struct {
				wait     time.Duration
				winner   error
				replayed bool
				err      error
			}{
				"commits":       {wait: fixture.LongTimeout, replayed: true},
				"fails":         {wait: fixture.LongTimeout, winner: errors.New("failure"), replayed: false},
				"keeps running": {wait: 1100 * time.Millisecond, replayed: false, err: idempotency.ErrInFlight},
			} {
				t.Run(name+" "+outcome, func(t *testing.T) {
					t.Parallel()
					shared := fixture.DBOptions{
						DSN:    fixture.WithShortBusyTimeout(testdb.Of(t).DSN(t)),
						Config: idempotency.Config{Retention: time.Second},
					}
					db := fixture.OpenDB(t, shared)
					duplicates := db
					if name == "another process" {
						duplicates = fixture.OpenDB(t, shared)
					}
					id := name + outcome
					winner := fixture.HoldKey(t, db, "s", id, nil)
					duplicate := startOrderCall(duplicates, id, idempotency.WithWait(test.wait))
					if test.err != nil {
						fixture.RequireClosed(t, duplicate.Done, "the wait is over")
					}
					winner.Release(test.winner)
					result, err := duplicate.Wait(t)
					if test.err != nil && duplicates != db {
						fixture.RequireHeldElsewhere(t, err)
					} else {
						fixture.RequireError(t, err, test.err)
					}
					if err == nil && result.Replayed != test.replayed {
						t.Errorf("got %+v, want Replayed %t", result, test.replayed)
					}
					fixture.RequireReplay(t, duplicates, id)
					fixture.AssertOrderCount(t, db, id, 1)
				})
			}
		}
	})
}

// While a duplicate waits for another process, the only connection of its pool is free for others.
func TestWaitingHoldsNoConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn, MaxConns: 1})
		holder := fixture.HoldKey(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "s", "evt", nil)
		duplicate := startOrderCall(db, "evt", idempotency.WithWait(fixture.LongTimeout))
		for rounds := 1; rounds <= 5; rounds++ {
			fixture.Eventually(t, "the duplicate polls again", func() bool { return trace.Count("rollback") >= rounds })
			fixture.AssertOrderCount(t, db, "evt", 0)
		}
		holder.Release(nil)
		if result, err := duplicate.Wait(t); err != nil || !result.Replayed {
			t.Errorf("got %+v, %v; want a replay", result, err)
		}
	}, testdb.RowLocks)
}

// A burst of duplicates queues in memory until there is a response. It uses one connection whatever its size, and none
// besides the holder's if that is in the same process.
func TestBurstOfDuplicatesUsesOneConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, sameProcess := range map[string]bool{"holder in this process": true, "holder in another": false} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				dsn := testdb.Of(t).DSN(t)
				db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: fixture.WithShortBusyTimeout(dsn)})
				var mu sync.Mutex
				var busy, peak int // These count the connections that are in a transaction.
				trace.BeforeEach(func(_ *pgx.Conn, text string) {
					mu.Lock()
					defer mu.Unlock()
					switch fixture.StepOf(text) {
					case "begin":
						busy++
						peak = max(peak, busy)
					case "commit", "rollback":
						busy--
					}
				})
				holding := db
				if !sameProcess {
					holding = fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
				}
				holder := fixture.HoldKey(t, holding, "s", "evt", nil)
				var duplicates []*fixture.AsyncCall
				for range 100 {
					duplicates = append(duplicates, startOrderCall(db, "evt", idempotency.WithWait(fixture.LongTimeout)))
				}
				if !sameProcess {
					fixture.Eventually(t, "one duplicate has polled five times", func() bool { return trace.Count("rollback") >= 5 })
				}
				mu.Lock()
				if peak != 1 {
					t.Errorf("got %d concurrent transactions, want 1", peak)
				}
				mu.Unlock()
				holder.Release(nil)
				for _, call := range duplicates {
					if result, err := call.Wait(t); err != nil || !result.Replayed {
						t.Errorf("got %+v, %v; want a replay", result, err)
					}
				}
				trace.BeforeEach(nil)
				if peak > 16 {
					t.Errorf("got %d concurrent lookups of the response, want at most 16", peak)
				}
			})
		}
	})
}

// With a wait of zero, a call learns from memory that another call in its process holds the key.
func TestZeroWaitReturnsInFlightWithoutSQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		fixture.HoldKey(t, db, "s", "evt", nil)
		trace.Drain()
		_, err := idempotency.Do(db, "s", "evt", nil, fixture.MustNotRun(t), idempotency.WithWait(0))
		fixture.RequireError(t, err, idempotency.ErrInFlight)
		trace.AssertNoStatements(t)
	})
}

// startOrderCall starts a delivery of an event of the source "s", with fixture.PlaceOrder as its handler.
func startOrderCall(db *gorm.DB, id string, opts ...idempotency.Option) *fixture.AsyncCall {
	return fixture.StartCall(db, "s", id, nil, fixture.PlaceOrder(id), opts...)
}

// The handler starts a cleanup, and then calls a slow payment provider.
func TestGoroutineWithoutAContextWaitsForASlowHandler(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		fixture.WithFakeTime(t, fixture.DBOptions{}, func(t *testing.T, db *gorm.DB) {
			cleanUp := func() error { return fixture.InsertOrder(db, "cleanup") }
			cleaned := make(chan error)
			fixture.AssertNoError(t, enter(db, "e", func(tx *gorm.DB) error {
				go func() { cleaned <- cleanUp() }()
				time.Sleep(9 * time.Second)
				return fixture.WriteOrder(tx)
			}))
			fixture.AssertNoError(t, <-cleaned)

			awaited := enter(db, "awaited", func(*gorm.DB) error { return fixture.OnGoroutine(cleanUp) })
			fixture.RequireFailure(t, awaited, idempotency.ErrRefused)
			fixture.AssertOrderCount(t, db, "e", 1)
			fixture.AssertOrderCount(t, db, "cleanup", 1)
		})
	}, testdb.GoroutineFallback)
}
