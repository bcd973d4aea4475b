package tests

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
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
				"commits":       {wait: longTimeout, replayed: true},
				"fails":         {wait: longTimeout, winner: errors.New("failure"), replayed: false},
				"keeps running": {wait: 1100 * time.Millisecond, replayed: false, err: idempotency.ErrInFlight},
			} {
				t.Run(name+" "+outcome, func(t *testing.T) {
					t.Parallel()
					shared := dbOptions{
						dsn:    withShortBusyTimeout(testdb.Of(t).DSN(t)),
						config: idempotency.Config{Retention: time.Second},
					}
					db := openDB(t, shared)
					duplicates := db
					if name == "another process" {
						duplicates = openDB(t, shared)
					}
					id := name + outcome
					winner := holdKey(t, db, "s", id, nil)
					duplicate := startOrderCall(duplicates, id, idempotency.WithWait(test.wait))
					if test.err != nil {
						requireClosed(t, duplicate.done, "the wait is over")
					}
					winner.release(test.winner)
					result, err := duplicate.wait(t)
					if test.err != nil && duplicates != db {
						requireHeldElsewhere(t, err)
					} else {
						requireError(t, err, test.err)
					}
					if err == nil && result.Replayed != test.replayed {
						t.Errorf("got %+v, want Replayed %t", result, test.replayed)
					}
					requireReplay(t, duplicates, id)
					assertOrderCount(t, db, id, 1)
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
		db, trace := openTraced(t, dbOptions{dsn: dsn, maxConns: 1})
		holder := holdKey(t, openDB(t, dbOptions{dsn: dsn}), "s", "evt", nil)
		duplicate := startOrderCall(db, "evt", idempotency.WithWait(longTimeout))
		for rounds := 1; rounds <= 5; rounds++ {
			eventually(t, "the duplicate polls again", func() bool { return trace.count("rollback") >= rounds })
			assertOrderCount(t, db, "evt", 0)
		}
		holder.release(nil)
		if result, err := duplicate.wait(t); err != nil || !result.Replayed {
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
				db, trace := openTraced(t, dbOptions{dsn: withShortBusyTimeout(dsn)})
				var mu sync.Mutex
				var busy, peak int // These count the connections that are in a transaction.
				trace.beforeEach(func(_ *pgx.Conn, text string) {
					mu.Lock()
					defer mu.Unlock()
					switch stepOf(text) {
					case "begin":
						busy++
						peak = max(peak, busy)
					case "commit", "rollback":
						busy--
					}
				})
				holding := db
				if !sameProcess {
					holding = openDB(t, dbOptions{dsn: dsn})
				}
				holder := holdKey(t, holding, "s", "evt", nil)
				var duplicates []*asyncCall
				for range 100 {
					duplicates = append(duplicates, startOrderCall(db, "evt", idempotency.WithWait(longTimeout)))
				}
				if !sameProcess {
					eventually(t, "one duplicate has polled five times", func() bool { return trace.count("rollback") >= 5 })
				}
				mu.Lock()
				if peak != 1 {
					t.Errorf("got %d concurrent transactions, want 1", peak)
				}
				mu.Unlock()
				holder.release(nil)
				for _, call := range duplicates {
					if result, err := call.wait(t); err != nil || !result.Replayed {
						t.Errorf("got %+v, %v; want a replay", result, err)
					}
				}
				trace.beforeEach(nil)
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
		db, trace := openTraced(t, dbOptions{})
		holdKey(t, db, "s", "evt", nil)
		trace.drain()
		_, err := idempotency.Do(db, "s", "evt", nil, mustNotRun(t), idempotency.WithWait(0))
		requireError(t, err, idempotency.ErrInFlight)
		trace.assertNoStatements(t)
	})
}
