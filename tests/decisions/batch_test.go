package decisions

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// No event of a batch blocks the others, and the handler receives only the new events, in input order.
func TestBatchReportsOutcomePerEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}})
		fixture.RequireProcessed(t, db, "known")
		holdBatchKey(t, db, "held")
		observed.All = nil
		events := fixture.EventsOf("z", "known", "held", "ß日本", "", "a:1", "known:other", "a:1", "a:2", "z")
		var fresh []idempotency.Event
		results, err := idempotency.DoBatch(db, "s", events, func(tx *gorm.DB, events []idempotency.Event) error {
			fresh = events
			return fixture.PlaceOrders(tx, events)
		}, idempotency.WithWait(time.Millisecond))
		fixture.AssertOutcomes(t, results, "new replayed held new invalid new mismatch replayed mismatch replayed")
		if !errors.Is(err, idempotency.ErrInFlight) || !fixture.IsRedelivered(err) || !strings.Contains(err.Error(), "4 of 10 events") {
			t.Errorf("got error %v, want a retryable ErrInFlight that counts 4 of 10 events", err)
		}
		if ids := fmt.Sprintf("%s", fresh); ids != "[{z } {ß日本 } {a 1}]" {
			t.Errorf("the handler got %s, want z, ß日本 and a", ids)
		}
		var kinds []string
		for _, o := range observed.All {
			kinds = append(kinds, string(o.Kind))
		}
		const wantKinds = "executed replayed in_flight executed failed executed mismatch replayed mismatch replayed"
		if got := strings.Join(kinds, " "); got != wantKinds {
			t.Errorf("got observations %q, want %q", got, wantKinds)
		}
		fixture.AssertAppliedOnce(t, db, fixture.EventsOf("z", "known", "ß日本", "a"))

		key, err := idempotency.Lookup(t.Context(), db, "s", "ß日本")
		fixture.RequireNoError(t, err)
		if !key.ClaimedAt.Equal(results[3].ClaimedAt) {
			t.Errorf("got ClaimedAt %v in the result, want %v as stored", results[3].ClaimedAt, key.ClaimedAt)
		}
		if retention := key.ExpiresAt.Sub(key.ClaimedAt); retention != 30*24*time.Hour {
			t.Errorf("got retention %v, want 30 days", retention)
		}
		result, err := idempotency.Do(db, "s", "a", []byte("1"), fixture.MustNotRun(t))
		fixture.RequireNoError(t, err)
		if !result.Replayed || result.Status != 200 {
			t.Errorf("Do after the batch: got %+v, want a replay with status 200", result)
		}
	})
}

// Events for which the handler fails do not fail the others, regardless of their number and position.
func TestBatchIsolatesFailingEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		seed := rand.Uint64()
		t.Logf("seed %d", seed)
		random := rand.New(rand.NewPCG(seed, 0))
		for range 8 {
			events := fixture.NumberedEvents(1 + random.IntN(60))
			bad := make(map[string]bool)
			begin := random.IntN(len(events))
			for n := random.IntN(20); n > 0; n-- {
				bad[events[min(begin+n, len(events)-1)].ID] = true
			}
			bad[events[random.IntN(len(events))].ID] = true
			db := fixture.OpenDB(t, fixture.DBOptions{})
			calls := 0
			handler := func(tx *gorm.DB, fresh []idempotency.Event) error {
				calls++
				if err := fixture.PlaceOrders(tx, fresh); err != nil {
					return err
				}
				for _, event := range fresh {
					if !bad[event.ID] {
						continue
					}
					if event.ID[len(event.ID)-1]%2 == 0 {
						return fixture.ErrRollback
					}
					return tx.Exec(fixture.InvalidInsert).Error
				}
				return nil
			}
			results, err := idempotency.DoBatch(db, "s", events, handler)
			if err == nil || calls > 2*len(events)-1 {
				t.Errorf("got error %v after %d handler calls, want an error after at most %d", err, calls, 2*len(events)-1)
			}
			for i, event := range events {
				if failed := results[i].Err != nil; failed != bad[event.ID] {
					t.Errorf("event %s: got error %v, want failure %t", event.ID, results[i].Err, bad[event.ID])
				}
			}
			fixture.AssertAppliedOnce(t, db, slices.DeleteFunc(slices.Clone(events), func(event idempotency.Event) bool {
				return bad[event.ID]
			}))

			clear(bad)
			results, err = idempotency.DoBatch(db, "s", events, handler) // The queue redelivers the batch.
			if err != nil || strings.Contains(fixture.BatchOutcomes(results), "failed") {
				t.Errorf("redelivery: got %s, %v; want no failures", fixture.BatchOutcomes(results), err)
			}
			fixture.AssertAppliedOnce(t, db, events)
		}
	})
}

// A batch waits for events that are in flight elsewhere, and holds no locks while it waits.
func TestBatchWaitsForInFlightEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		finish := holdBatchKey(t, db, "held")
		done := make(chan string)
		go func() {
			results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("held", "new"), fixture.PlaceOrders, idempotency.WithWait(fixture.LongTimeout))
			done <- fixture.BatchOutcomes(results)
		}()
		fixture.Eventually(t, "the other event is processed", func() bool { return fixture.CountOrders(t, db, "new") == 1 })
		finish()
		if got := <-done; got != "replayed new" {
			t.Errorf("got outcomes %q, want replayed new", got)
		}

		holdBatchKey(t, db, "held forever")
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		results, _ := idempotency.DoBatch(db.WithContext(ctx), "s", fixture.EventsOf("held forever"), fixture.PlaceOrders, idempotency.WithWait(fixture.LongTimeout))
		if err := results[0].Err; !errors.Is(err, idempotency.ErrInFlight) && !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got error %v, want ErrInFlight or DeadlineExceeded", err)
		}
	})
}

// A joined batch runs in the caller's transaction, which stays usable whatever the outcome of each event.
func TestJoinedBatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, transaction := range fixture.EnclosingTransactions {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				holdBatchKey(t, db, "held")
				for _, end := range []error{fixture.ErrRollback, nil} {
					err := transaction(db, func(tx *gorm.DB) error {
						results, _ := idempotency.DoBatch(tx, "s", fixture.EventsOf("a", "bad", "b", "held", "outer", "a"), func(tx *gorm.DB, fresh []idempotency.Event) error {
							if containsEvent(fresh, idempotency.Event{ID: "bad"}) {
								return errors.Join(fixture.PlaceOrders(tx, fresh), tx.Exec(fixture.InvalidInsert).Error)
							}
							return fixture.PlaceOrders(tx, fresh)
						})
						want := "new failed new held new replayed"
						if name == "another handler" {
							want = "new failed new held reentrant replayed"
						}
						fixture.AssertOutcomes(t, results, want)
						if !results[0].Provisional || !results[5].Provisional {
							t.Error("got final results, want provisional ones")
						}
						return errors.Join(fixture.InsertOrder(tx, "caller"), end)
					})
					fixture.AssertError(t, err, end)
				}
				fixture.AssertOrderCount(t, db, "a", 1)
				fixture.AssertOrderCount(t, db, "b", 1)
				fixture.AssertOrderCount(t, db, "bad", 0)
				fixture.AssertOrderCount(t, db, "caller", 1)
			})
		}
	})
}

// A batch handler holds the keys of all its events, so a nested call for one of them is not a replay.
func TestCallForKeyOfRunningBatchIsReentrant(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		results, err := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "b"), func(tx *gorm.DB, fresh []idempotency.Event) error {
			if last := fresh[len(fresh)-1]; last.ID == "b" {
				_, err := idempotency.Do(tx, "s", last.ID, last.Body, fixture.PlaceOrder(last.ID))
				return err
			}
			return fixture.PlaceOrders(tx, fresh)
		})
		fixture.AssertError(t, err, idempotency.ErrReentrant)
		fixture.AssertOutcomes(t, results, "new reentrant")
		fixture.AssertNoKey(t, db, "s", "b")
	})
}

// An invalid call returns its error for every event. Invalid arguments are rejected before any SQL runs.
func TestInvalidBatchCallFailsEveryEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, test := range map[string]struct {
			db      *gorm.DB
			source  string
			handler func(*gorm.DB, []idempotency.Event) error
			option  idempotency.Option
			want    error
		}{
			"nil handle":  {db: nil, source: "s", handler: fixture.PlaceOrders, want: idempotency.ErrUnsupported},
			"no source":   {db: db, source: "", handler: fixture.PlaceOrders, want: idempotency.ErrInvalidKey},
			"nil handler": {db: db, source: "s", handler: nil, want: idempotency.ErrUnsupported},
			"option": {
				db:      db,
				source:  "s",
				handler: fixture.PlaceOrders,
				option:  idempotency.WithWait(-1),
				want:    idempotency.ErrInvalidConfig,
			},
			"Respond in the handler": {
				db:     db,
				source: "s",
				handler: func(tx *gorm.DB, _ []idempotency.Event) error {
					return idempotency.Respond(tx, 200, nil)
				},
				want: idempotency.ErrAlreadyResponded,
			},
		} {
			results, err := idempotency.DoBatch(test.db, test.source, fixture.EventsOf("a", "b"), test.handler, test.option)
			eventsFailed := len(results) == 2 && errors.Is(results[0].Err, test.want) && errors.Is(results[1].Err, test.want)
			if !errors.Is(err, test.want) || !eventsFailed {
				t.Errorf("%s: got %v, %v; want %v for the batch and both events", name, results, err, test.want)
			}
		}
		results, err := idempotency.DoBatch(db, "s", nil, func(*gorm.DB, []idempotency.Event) error { return fixture.ErrRollback })
		if err != nil || len(results) != 0 {
			t.Errorf("empty batch: got %v, %v; want no results and no error", results, err)
		}
	})
}

// A panic rolls back the transaction and propagates to the caller.
func TestBatchPanicRollsBackAndPropagates(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		observed := &fixture.ObservationRecorder{}
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Observe: observed.Add}, MaxConns: 1})
		func() {
			defer func() {
				if recover() != fixture.Secret {
					t.Error("the panic did not reach the caller")
				}
			}()
			_, _ = idempotency.DoBatch(db, "s", fixture.EventsOf("a"), func(tx *gorm.DB, fresh []idempotency.Event) error {
				_ = fixture.PlaceOrders(tx, fresh)
				panic(fixture.Secret)
			})
		}()
		if len(observed.All) != 1 || observed.All[0].Kind != idempotency.Failed || observed.All[0].Err == nil {
			t.Errorf("got observations %+v, want 1 failure with an error", observed.All)
		}
		fixture.AssertAppliedOnce(t, db, nil)
		results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("a"), fixture.PlaceOrders)
		fixture.AssertOutcomes(t, results, "new")
	})
}

// Only the events for which the handler fails appear in the failure log.
func TestFailedEventsOfABatchAreListed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "bad", "c"), func(tx *gorm.DB, fresh []idempotency.Event) error {
			if containsEvent(fresh, idempotency.Event{ID: "bad"}) {
				return fixture.DeclinedError{}
			}
			return fixture.PlaceOrders(tx, fresh)
		})
		fixture.AssertOutcomes(t, results, "new failed new")
		fixture.Eventually(t, "the failure is listed", func() bool { return len(fixture.ListFailures(t, db)) > 0 })
		if got := fmt.Sprint(fixture.ListFailures(t, db)); got != "[s bad 1: the card was declined]" {
			t.Errorf("got failures %s, want only the event bad", got)
		}
	})
}

// Transient database errors are retried. A lost connection to another service looks similar, but must not be retried
// immediately, because that could repeat an external side effect.
func TestBatchRetriesOnlyDatabaseErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, c := range []struct {
			fails func(tx *gorm.DB) error
			runs  int
			want  string
		}{
			{fails: batchConflict(t), runs: 2, want: "new"},
			{
				fails: func(*gorm.DB) error { return &net.OpError{Op: "read", Err: errors.New("connection reset")} },
				runs:  1,
				want:  "failed",
			},
			{fails: func(*gorm.DB) error { return store.ErrRetryTx }, runs: 1, want: "failed"},
		} {
			runs := 0
			results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf(c.want), func(tx *gorm.DB, fresh []idempotency.Event) error {
				runs++
				if runs == 1 {
					return c.fails(tx)
				}
				return fixture.PlaceOrders(tx, fresh)
			})
			if got := fixture.BatchOutcomes(results); got != c.want || runs != c.runs {
				t.Errorf("got %s after %d runs, want %s after %d", got, runs, c.want, c.runs)
			}
		}
	})
}

// The trigger simulates a full lock table. Actually filling it would affect every other test on the server.
func TestBatchFallsBackWhenLockTableIsFull(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}})
		fixture.MustExec(t, db, `CREATE FUNCTION no_locks() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
		IF (SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND `+fixture.IsKeyLock+`) > 32 THEN RAISE out_of_memory; END IF; RETURN NULL; END $$;
		CREATE TRIGGER no_locks AFTER INSERT ON idempotency_keys EXECUTE FUNCTION no_locks()`)
		sizes := fixture.BatchSizes(t, db, fixture.PrefixedEvents("e", 100))
		if want := []int{32, 32, 32, 4}; !slices.Equal(sizes, want) {
			t.Errorf("got transactions of %v events, want %v", sizes, want)
		}
		if logged := logs.LinesAt("warn"); len(logged) != 1 {
			t.Errorf("got the warnings %q, want one", logged)
		}

		fixture.RequireNoError(t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}).Transaction(func(tx *gorm.DB) error {
			if sizes := fixture.BatchSizes(t, tx, fixture.PrefixedEvents("joined", 100)); len(sizes) != 1 {
				t.Errorf("got savepoints of %v events, want one of 100", sizes)
			}
			return nil
		}))
	}, testdb.PostgreSQL)
}
