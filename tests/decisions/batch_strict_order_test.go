package decisions

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// placeOrdersByName is fixture.PlaceOrders, but fails after its writes for events with certain IDs.
func placeOrdersByName(tx *gorm.DB, fresh []idempotency.Event) (err error) {
	defer func() {
		if recovered := recover(); recovered != nil {
			err = idempotency.Permanent(fmt.Errorf("panic: %v", recovered))
		}
	}()
	if err := fixture.PlaceOrders(tx, fresh); err != nil {
		return err
	}
	for _, event := range fresh {
		switch event.ID {
		case "fails":
			return fixture.ErrRollback
		case "skipped":
			return idempotency.ErrSkip
		case "panics":
			panic("tombstone")
		}
	}
	return nil
}

// firstUnacknowledged returns the first decision other than Ack, or Ack.
func firstUnacknowledged(results []idempotency.BatchResult) idempotency.Decision {
	for _, result := range results {
		if decision := idempotency.Decide(result.Err); decision != idempotency.Ack {
			return decision
		}
	}
	return idempotency.Ack
}

func TestStrictOrderStopsAtTheFirstUnfinishedEvent(t *testing.T) {
	t.Parallel()
	cases := map[string]struct {
		events   []string
		outcomes string
		decision idempotency.Decision
		applied  []string
	}{
		"success":             {[]string{"z", "stored", "z", "a"}, "new replayed replayed new", idempotency.Ack, []string{"z", "a"}},
		"skip":                {[]string{"z", "skipped", "a"}, "new failed new", idempotency.Ack, []string{"z", "a"}},
		"error":               {[]string{"z", "skipped", "fails", "z", "a"}, "new failed failed postponed postponed", idempotency.Retry, []string{"z"}},
		"recovered panic":     {[]string{"z", "y", "panics", "a"}, "new new failed postponed", idempotency.DeadLetter, []string{"z", "y"}},
		"in flight":           {[]string{"z", "held", "stored", "a"}, "new held postponed postponed", idempotency.Pause, []string{"z"}},
		"in flight first":     {[]string{"held", "a"}, "held postponed", idempotency.Pause, nil},
		"no ID":               {[]string{"z", "", "a"}, "new invalid postponed", idempotency.DeadLetter, []string{"z"}},
		"mismatch":            {[]string{"z", "stored:other", "a"}, "new mismatch postponed", idempotency.DeadLetter, []string{"z"}},
		"mismatch in batch":   {[]string{"z", "y", "z:other", "a"}, "new new mismatch postponed", idempotency.DeadLetter, []string{"z", "y"}},
		"error before holder": {[]string{"z", "fails", "held", "a"}, "new failed postponed postponed", idempotency.Retry, []string{"z"}},
	}
	placements := map[string]func(db *gorm.DB, call func(*gorm.DB) error) error{
		"standalone": func(db *gorm.DB, call func(*gorm.DB) error) error { return call(db) },
		"joined":     func(db *gorm.DB, call func(*gorm.DB) error) error { return db.Transaction(call) },
		"nested":     func(db *gorm.DB, call func(*gorm.DB) error) error { return fixture.ViaDo(db, "outer", call) },
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "stored", fixture.NoopHandler))
		defer holdBatchKey(t, db, "held")()
		for placement, place := range placements {
			for name, c := range cases {
				if placement != "standalone" && name == "skip" { // A joined call's skip is no acknowledgement.
					c.decision = idempotency.Retry
				}
				var results []idempotency.BatchResult
				fixture.RequireNoError(t, place(db, func(tx *gorm.DB) error {
					results, _ = idempotency.DoBatch(tx, "s", fixture.EventsOf(c.events...), placeOrdersByName,
						idempotency.WithStrictOrder(), idempotency.WithWait(0))
					return nil
				}))
				got := fmt.Sprint(fixture.BatchOutcomes(results), "; ", firstUnacknowledged(results), fixture.AppliedEvents(t, db))
				if want := fmt.Sprint(c.outcomes, "; ", c.decision, c.applied); got != want {
					t.Errorf("%s, %s: got %s, want %s", placement, name, got, want)
				}
				for _, id := range slices.Concat(c.applied, []string{"outer"}) {
					fixture.MustExec(t, db, "DELETE FROM idempotency_keys WHERE source = 's' AND event_id = ?", id)
				}
				fixture.AssertNoKey(t, db, "s", "a")
				fixture.MustExec(t, db, "DELETE FROM orders")
			}
		}
	})
}

// In a rebalance, the new consumer of a partition is blocked by the old one's open transaction.
func TestStrictOrderWaitsForAHolderThatRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		holder := fixture.HoldKey(t, db, "s", "paid", nil)
		events := fixture.EventsOf("created", "paid", "refunded")
		_, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, fresh []idempotency.Event) error {
			if fresh[0].ID == "created" {
				defer holder.Release(fixture.ErrRollback)
			}
			return fixture.PlaceOrders(tx, fresh)
		}, idempotency.WithStrictOrder(), idempotency.WithWait(fixture.LongTimeout))
		fixture.RequireNoError(t, err)
		requireAppliedInOrder(t, db, events)
	}, testdb.RowLocks)
}

func TestStrictOrderHoldsBetweenCompetingConsumers(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		events := descendingEvents(600)
		fixture.RequireNoError(t, fixture.RunConcurrently(3, func(consumer int) error {
			for remaining := events; len(remaining) > 0; {
				poll := remaining[:min(len(remaining), 50+30*consumer)]
				results, _ := idempotency.DoBatch(db, "s", poll, fixture.PlaceOrders, idempotency.WithStrictOrder())
				for _, result := range results {
					if idempotency.Decide(result.Err) == idempotency.Pause {
						break
					}
					if result.Err != nil {
						return result.Err
					}
					remaining = remaining[1:]
				}
			}
			return nil
		}))
		requireAppliedInOrder(t, db, events)
	})
}

func TestPostponedEventsAreNotFailures(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		var observed fixture.ObservationRecorder
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "fails", "b", "c"), placeOrdersByName, idempotency.WithStrictOrder())
		if !errors.Is(err, fixture.ErrRollback) || !strings.Contains(err.Error(), "1 of 4 events failed and 2 were postponed") {
			t.Errorf("got %v, want the counts and the handler's error", err)
		}
		failed := observed.OfKind(idempotency.Failed)
		postponed := observed.OfKind(idempotency.Postponed)
		if len(failed) != 1 || len(postponed) != 2 {
			t.Errorf("got %d failed and %d postponed events, want 1 and 2", len(failed), len(postponed))
		}
		countFailures := func() int { return fixture.QueryValue[int](t, db, "SELECT count(*) FROM idempotency_keys_failures") }
		fixture.Eventually(t, "the failure is recorded", func() bool { return countFailures() > 0 })
		if got := countFailures(); got != 1 {
			t.Errorf("got %d recorded failures, want 1", got)
		}
	})
}
