package tests

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// holdWithoutLocks returns an open transaction that has claimed keys without advisory locks, as a very long one does.
func holdWithoutLocks(t *testing.T, db *gorm.DB, ids ...string) *gorm.DB {
	t.Helper()
	holder := db.Begin()
	t.Cleanup(func() { holder.Rollback() })
	for _, id := range ids {
		mustExec(t, holder, `INSERT INTO idempotency_keys (source, event_id, payload_digest, completed_at)
			VALUES ('s', ?, sha256(''), now())`, id)
	}
	return holder
}

func awaitBlockedSessions(t *testing.T, db *gorm.DB, want int) {
	t.Helper()
	const blocked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
	eventually(t, "the expected claims are blocked", func() bool { return queryValue[int](t, db, blocked) == want })
}

// The calls run concurrently, because each of them blocks for five seconds.
func TestBlockedClaimIsCancelled(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		observe := func(_ context.Context, o idempotency.Observation) {
			if o.Err != nil && o.Kind != idempotency.InFlight && o.Kind != idempotency.Postponed {
				t.Errorf("%s: got the kind %s, want in flight", o.EventID, o.Kind)
			}
		}
		open := func(dialector gorm.Dialector) *gorm.DB {
			return withHangLimit(t, openDB(t, dbOptions{dialector: dialector, config: idempotency.Config{Observe: observe}}))
		}
		db := open(postgres.Open(dsn))
		handles := map[string]*gorm.DB{"plain": db, "pipelined": open(pipeline.Open(dsn))}
		holder := holdWithoutLocks(t, db, "patient", "plain", "plain batch", "plain ordered", "pipelined", "pipelined batch", "pipelined ordered")
		patient := startOrderCall(db, "patient", idempotency.WithWait(longTimeout))
		awaitBlockedSessions(t, db, 1)

		page := httptest.NewRecorder()
		tickets.Handler(db).ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/?source=s&id=patient", nil))
		if want := fmt.Sprint("blocked by backend ", sessionID(t, holder)); !strings.Contains(page.Body.String(), want) {
			t.Errorf("got a page without %q, which is the real holder:\n%s", want, page.Body)
		}

		var calls sync.WaitGroup
		for name, handle := range handles {
			calls.Go(func() {
				_, err := idempotency.Do(handle, "s", name, nil, mustNotRun(t), idempotency.WithWait(0))
				assertError(t, err, idempotency.ErrInFlight)
			})
			for id, order := range map[string]idempotency.Option{name + " batch": {}, name + " ordered": idempotency.WithStrictOrder()} {
				calls.Go(func() {
					events := []idempotency.Event{{ID: "before " + id}, {ID: id}}
					results, err := idempotency.DoBatch(handle, "s", events, placeOrders, order)
					assertError(t, err, idempotency.ErrInFlight)
					for i, result := range results {
						if decision := idempotency.Decide(result.Err); decision != idempotency.Pause {
							t.Errorf("%s: got the decision %s, want pause", events[i].ID, decision)
						}
					}
				})
			}
		}
		calls.Wait()
		awaitBlockedSessions(t, db, 1) // The server has ended all claims but the one with a long wait.

		// No holder may exist, as when the table is locked, so the event must be listed until it is processed.
		const listed = "SELECT count(*) FROM idempotency_keys_failures WHERE event_id = 'plain' AND reason LIKE '%claim was blocked%'"
		eventually(t, "the event is listed as failed", func() bool { return queryValue[int](t, db, listed) == 1 })

		requireNoError(t, holder.Commit().Error)
		if result, err := patient.wait(t); err != nil || !result.Replayed {
			t.Errorf("got %+v, %v after a long wait; want a replay", result, err)
		}
		for name, handle := range handles {
			requireReplay(t, handle, name)
			requireProcessed(t, handle, "before "+name+" batch")
		}
	}, testdb.PostgreSQL)
}

// A claim that is blocked only briefly is not cancelled, even without a wait. A joined claim never is.
func TestBlockedClaimContinuesWhenItsHolderEnds(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := withHangLimit(t, openDB(t, dbOptions{}))
		holder := holdWithoutLocks(t, db, "standalone", "joined")
		caller := db.Begin()
		defer caller.Rollback()
		calls := []*asyncCall{startOrderCall(db, "standalone", idempotency.WithWait(0)), startOrderCall(caller, "joined")}
		awaitBlockedSessions(t, db, len(calls))

		requireNoError(t, holder.Rollback().Error)
		for _, call := range calls {
			if result, err := call.wait(t); err != nil || result.Replayed {
				t.Errorf("got %+v, %v; want the event to be processed", result, err)
			}
		}
	}, testdb.PostgreSQL)
}
