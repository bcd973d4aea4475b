package decisions

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestEventOrderRecipesMatchTheManual(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../docs/reference/recipes.md")
	fixture.RequireNoError(t, err)
	source, err := os.ReadFile("event_order_test.go")
	fixture.RequireNoError(t, err)
	printed := regexp.MustCompile("(?s)## Event order.*?```go\nimport [^\n]*(.*?)```").FindSubmatch(manual)[1]
	if !bytes.Contains(source, printed) {
		t.Fatalf("the recipes in this file differ from the manual:%s", printed)
	}
}

// subscriptionHistories lists the states that a provider sends for an entity, oldest first.
var subscriptionHistories = map[string][]Subscription{
	"zero values last":             {{Version: 1, Seats: 5}, {Version: 2, Deleted: true, Seats: 3}, {Version: 3}},
	"only zero values":             {{}},
	"versions start at zero":       {{Seats: 5}, {Version: 1, Seats: 2}},
	"deleted":                      {{Version: 1, Seats: 5}, {Version: 2, Seats: 3}, {Version: 3, Deleted: true}},
	"deletion repeats the version": {{Version: 1, Seats: 5}, {Version: 2, Seats: 3}, {Version: 2, Deleted: true}},
	"two events for one version":   {{Version: 1, Seats: 5}, {Version: 2}, {Version: 2}},
}

func TestStoreNewestKeepsTheNewestStateInEveryOrder(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openSubscriptions(t)
		for name, history := range subscriptionHistories {
			for n, arrivals := range everyOrder(history) {
				id := fmt.Sprint(name, " ", n)
				for i, sent := range arrivals {
					sent.ID = id
					fixture.RequireNoError(t, deliverChange(db, fmt.Sprint(id, " ", i), func(tx *gorm.DB) error { return storeNewest(tx, sent) }))
				}
				assertSubscription(t, db, id, history[len(history)-1])
			}
		}
	})
}

// MySQL's default isolation level takes a snapshot at the transaction's first read.
func TestStoreNewestSeesAVersionThatIsNewerThanItsSnapshot(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openSubscriptions(t)
		storeVersion := func(version int64) func(*gorm.DB) error {
			return func(tx *gorm.DB) error { return storeNewest(tx, Subscription{ID: "s", Version: version}) }
		}
		fixture.RequireNoError(t, db.Transaction(storeVersion(1)))
		err := db.Transaction(func(tx *gorm.DB) error {
			return errors.Join(tx.Find(&[]Subscription{}).Error, db.Transaction(storeVersion(3)), storeVersion(2)(tx))
		})
		if fixture.HasSnapshotIsolation(t, db) {
			fixture.RequireDriverErrorCode(t, err, "1020")
			err = db.Transaction(storeVersion(2))
		}
		fixture.RequireNoError(t, err)
		assertSubscription(t, db, "s", Subscription{Version: 3})
	}, testdb.RowLocks)
}

// Each suffix of a history is the case in which the earlier events arrive late.
func TestStoreCurrentKeepsTheCurrentState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openSubscriptions(t)
		for name, history := range subscriptionHistories {
			for first := range history {
				id := fmt.Sprint(name, " ", first)
				for i := range history {
					current := history[min(first+i, len(history)-1)]
					current.Version = 0
					fixture.RequireNoError(t, deliverChange(db, fmt.Sprint(id, " ", i), func(tx *gorm.DB) error {
						return storeCurrent(tx, id, fetching(current))
					}))
					assertSubscription(t, db, id, current)
				}
			}
		}
	})
}

// Two processes receive all events of new entities concurrently. Some attempts roll back after their write.
func TestEventOrderRecipesWithConcurrentFirstEvents(t *testing.T) {
	t.Parallel()
	const events = 6
	testdb.Each(t, func(t *testing.T) {
		db, dsn := openSubscriptions(t)
		processes := []*gorm.DB{db, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})}
		deliverAll := func(id string, handle func(tx *gorm.DB, event int) error) {
			fixture.RequireNoError(t, fixture.RunConcurrently(events, func(event int) error {
				process := processes[event%len(processes)]
				eventID := fmt.Sprint(id, " ", event)
				if event%3 == 0 {
					errRollBack := errors.New("roll back")
					err := deliverChange(process, eventID, func(tx *gorm.DB) error { return errors.Join(handle(tx, event), errRollBack) })
					fixture.AssertError(t, err, errRollBack)
				}
				return deliverChange(process, eventID, func(tx *gorm.DB) error { return handle(tx, event) })
			}))
		}
		for n := range 5 {
			versioned := fmt.Sprint("versioned ", n)
			deliverAll(versioned, func(tx *gorm.DB, event int) error {
				return storeNewest(tx, Subscription{ID: versioned, Version: int64(event), Seats: events - 1 - event})
			})
			assertSubscription(t, db, versioned, Subscription{Version: events - 1})

			fetched := fmt.Sprint("fetched ", n)
			var changes [events]atomic.Bool
			var seats atomic.Int64
			deliverAll(fetched, func(tx *gorm.DB, event int) error {
				if !changes[event].Swap(true) {
					seats.Add(1)
				}
				return storeCurrent(tx, fetched, func(context.Context, string) (Subscription, error) {
					return Subscription{ID: fetched, Seats: int(seats.Load())}, nil
				})
			})
			assertSubscription(t, db, fetched, Subscription{Seats: events})
		}
	})
}

// While one process fetches a state, another cannot start on the same entity, whether or not it has a row.
func TestEntityLockExcludesOtherProcesses(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, dsn := openSubscriptions(t)
		other := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithShortBusyTimeout(dsn), MaxConns: 1})
		fixture.MustExec(t, other, testdb.Of(t).ShortLockWait)
		for _, event := range []string{"first", "later"} {
			slowFetch := func(context.Context, string) (Subscription, error) {
				return Subscription{ID: "s", Seats: 2}, fixture.OnGoroutine(func() error {
					_, err := idempotency.Do(other, "billing", event+" blocked", nil, func(tx *gorm.DB) error {
						return storeCurrent(tx, "s", func(context.Context, string) (Subscription, error) {
							return Subscription{}, errors.New("fetched without the lock")
						})
					}, idempotency.WithWait(0))
					if !idempotency.Transient(err) {
						t.Errorf("%s event: got error %v, want a lock timeout", event, err)
					}
					if !testdb.Of(t).Has(testdb.RowLocks) {
						return nil
					}
					return deliverChange(other, event+" unrelated", func(tx *gorm.DB) error { return lockEntity(tx, "subscription:t") })
				})
			}
			fixture.RequireNoError(t, deliverChange(db, event, func(tx *gorm.DB) error { return storeCurrent(tx, "s", slowFetch) }))
			assertSubscription(t, db, "s", Subscription{Seats: 2})
		}
	})
}

func openSubscriptions(t *testing.T) (db *gorm.DB, dsn string) {
	t.Helper()
	dsn = testdb.Of(t).DSN(t)
	db = fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
	fixture.RequireNoError(t, db.AutoMigrate(&EntityLock{}, &Subscription{}))
	return db, dsn
}

// deliverChange delivers an event, and retries it after a transient error.
func deliverChange(db *gorm.DB, id string, handler func(*gorm.DB) error) (err error) {
	for range 20 {
		_, err = idempotency.Do(db, "billing", id, nil, handler)
		if !idempotency.Transient(err) {
			break
		}
	}
	return err
}

// fetching returns a provider's API that has the given state.
func fetching(state Subscription) func(context.Context, string) (Subscription, error) {
	return func(_ context.Context, id string) (Subscription, error) {
		state.ID = id
		return state, nil
	}
}

func assertSubscription(t *testing.T, db *gorm.DB, id string, want Subscription) {
	t.Helper()
	want.ID = id
	var got Subscription
	if err := db.Take(&got, "id = ?", id).Error; err != nil || got != want {
		t.Errorf("got %+v, want %+v; %v", got, want, err)
	}
}

// everyOrder returns the permutations of states.
func everyOrder(states []Subscription) [][]Subscription {
	if len(states) == 0 {
		return [][]Subscription{nil}
	}
	var orders [][]Subscription
	for i, last := range states {
		for _, earlier := range everyOrder(slices.Concat(states[:i], states[i+1:])) {
			orders = append(orders, append(earlier, last))
		}
	}
	return orders
}

// The rest of this file is a copy of the recipes in docs/reference/recipes.md.

// EntityLock has one row for each entity. Create its table with your other tables.
type EntityLock struct {
	Name  string `gorm:"primaryKey;size:255"`
	Turns int64
}

// lockEntity waits for the entity's lock, and holds it until the transaction ends.
func lockEntity(tx *gorm.DB, name string) error {
	return tx.Clauses(clause.OnConflict{
		Columns:   []clause.Column{{Name: "name"}},
		DoUpdates: clause.Assignments(map[string]any{"turns": gorm.Expr("entity_locks.turns + 1")}),
	}).Create(&EntityLock{Name: name}).Error
}

// Subscription is your copy of the provider's entity.
type Subscription struct {
	ID      string
	Version int64
	Seats   int `gorm:"default:1"`
	Deleted bool
}

// loadOrCreate returns the stored row of an entity, which it creates from initial if there is none.
func loadOrCreate(tx *gorm.DB, initial Subscription) (row Subscription, err error) {
	if err := tx.Clauses(clause.OnConflict{DoNothing: true}).Create(&initial).Error; err != nil {
		return row, err
	}
	err = tx.Clauses(clause.Locking{Strength: "UPDATE"}).Take(&row, "id = ?", initial.ID).Error
	return row, err
}

// storeNewest stores the state that an event contains, unless a newer state is already stored.
func storeNewest(tx *gorm.DB, sent Subscription) error {
	if err := lockEntity(tx, "subscription:"+sent.ID); err != nil {
		return err
	}
	row, err := loadOrCreate(tx, sent)
	if err != nil {
		return err
	}
	precedesDeletion := sent.Version == row.Version && row.Deleted && !sent.Deleted
	if sent.Version < row.Version || precedesDeletion {
		return nil
	}
	return tx.Model(&row).Select("version", "seats", "deleted").Updates(sent).Error
}

// storeCurrent ignores the state that an event contains, and fetches the current state from the provider.
func storeCurrent(tx *gorm.DB, id string, fetch func(context.Context, string) (Subscription, error)) error {
	if err := lockEntity(tx, "subscription:"+id); err != nil {
		return err
	}
	current, err := fetch(tx.Statement.Context, id)
	if err != nil {
		return err
	}
	row, err := loadOrCreate(tx, current)
	if err != nil {
		return err
	}
	return tx.Model(&row).Select("seats", "deleted").Updates(current).Error
}
