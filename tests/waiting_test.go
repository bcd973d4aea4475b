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

// What a delivery is told depends on what becomes of the one before it: that one's answer, its own turn after a
// failure, or in flight if it lasts. Nothing takes a key over because of its age. Deliveries meet in the database, or
// in one process.
func TestDuplicateIsToldWhatBecameOfTheWinner(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, name := range []string{"same process", "another process"} {
			for outcome, test := range map[string]struct {
				wait     time.Duration
				winner   error
				replayed bool
				err      error
			}{
				"commits": {never, nil, true, nil},
				"fails":   {never, errors.New("failure"), false, nil},
				"lasts":   {1100 * time.Millisecond, nil, false, idempotency.ErrInFlight},
			} {
				t.Run(name+" "+outcome, func(t *testing.T) {
					t.Parallel()
					shared := setup{dsn: withShortBusyTimeout(testdb.Of(t).DSN(t)), config: idempotency.Config{Retention: time.Second}}
					db := open(t, shared)
					duplicates := db
					if name == "another process" {
						duplicates = open(t, shared)
					}
					id := name + outcome
					winner := hold(t, db, "s", id, nil)
					duplicate := deliver(duplicates, id, idempotency.WithWait(test.wait))
					if test.err != nil {
						requireClosed(t, duplicate.done, "the wait is over")
					}
					winner.end(test.winner)
					result, err := duplicate.end(t)
					if test.err != nil && duplicates != db {
						requireHeldElsewhere(t, err)
					} else {
						requireError(t, err, test.err)
					}
					if err == nil && result.Replayed != test.replayed {
						t.Errorf("got %+v", result)
					}
					requireReplay(t, duplicates, id)
					requireEffects(t, db, id, 1)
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
		db, w := openWired(t, setup{dsn: dsn, conns: 1})
		holder := hold(t, open(t, setup{dsn: dsn}), "s", "evt", nil)
		duplicate := deliver(db, "evt", idempotency.WithWait(never))
		for rounds := 1; rounds <= 5; rounds++ {
			eventually(t, "the duplicate asks again", func() bool { return w.seen("rollback") >= rounds })
			requireEffects(t, db, "evt", 0)
		}
		holder.end(nil)
		if result, err := duplicate.end(t); err != nil || !result.Replayed {
			t.Errorf("%+v, %v", result, err)
		}
	}, testdb.RowLocks)
}

// A storm of duplicates queues in memory until there is an answer: it takes one connection, however large it is, and
// none beside its holder's if that is in the same process.
func TestStormOnOneKeyTakesOneConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, sameProcess := range map[string]bool{"holder in this process": true, "holder in another": false} {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				dsn := testdb.Of(t).DSN(t)
				db, w := openWired(t, setup{dsn: withShortBusyTimeout(dsn)})
				var mu sync.Mutex
				var busy, most int // the connections that are in a transaction
				w.watch(func(_ *pgx.Conn, text string) {
					mu.Lock()
					defer mu.Unlock()
					switch stepOf(text) {
					case "begin":
						busy++
						most = max(most, busy)
					case "commit", "rollback":
						if text != "COMMIT; BEGIN" { // SQLite keeps the connection until the rollback that follows.
							busy--
						}
					}
				})
				holding := db
				if !sameProcess {
					holding = open(t, setup{dsn: dsn})
				}
				holder := hold(t, holding, "s", "evt", nil)
				var storm []*delivery
				for range 100 {
					storm = append(storm, deliver(db, "evt", idempotency.WithWait(never)))
				}
				if !sameProcess {
					eventually(t, "one of them asks a few times", func() bool { return w.seen("rollback") >= 5 })
				}
				mu.Lock()
				if most != 1 {
					t.Errorf("%d connections at once, want 1", most)
				}
				mu.Unlock()
				holder.end(nil)
				for _, d := range storm {
					if result, err := d.end(t); err != nil || !result.Replayed {
						t.Errorf("%+v, %v", result, err)
					}
				}
				w.watch(nil)
				if most > 16 {
					t.Errorf("%d connections at once look for the answer, want 16 at most", most)
				}
			})
		}
	})
}

// Duplicates of an event that was answered long ago don't wait for each other: nobody is told that the event is in
// flight, though the database is far away.
func TestDuplicatesOfAnAnsweredEventAreNotInFlight(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, w := openWired(t, setup{conns: 40})
		execute(t, db, "evt")
		w.watch(func(*pgx.Conn, string) { time.Sleep(10 * time.Millisecond) }) // the network
		var storm []*delivery
		for range 200 {
			storm = append(storm, deliver(db, "evt", idempotency.WithWait(500*time.Millisecond)))
		}
		for _, d := range storm {
			if result, err := d.end(t); err != nil || !result.Replayed {
				t.Errorf("%+v, %v", result, err)
			}
		}
	})
}

// A call that does not wait is told from memory that another call of its process has won the key.
func TestCallThatDoesNotWaitIsToldAtOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, w := openWired(t, setup{})
		hold(t, db, "s", "evt", nil)
		w.take()
		_, err := idempotency.Do(db, "s", "evt", nil, unwanted(t), idempotency.WithWait(0))
		requireError(t, err, idempotency.ErrInFlight)
		w.requireSilent(t)
	})
}
