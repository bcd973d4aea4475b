//go:build exhaustive

package claims

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// The claim and the lookup are separate statements, so that the loser of a race between processes sees the winner's
// row.
func TestRaceBetweenProcessesHasOneWinner(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		racers := []*gorm.DB{fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})}
		for round := range 200 {
			id := fmt.Sprintf("evt%d", round)
			start := make(chan struct{})
			samePayload := round%2 == 0
			var race sync.WaitGroup
			var won, lost atomic.Int32
			for i, db := range racers {
				body := make([]byte, i*(round%2)) // The payloads differ in odd rounds.
				race.Go(func() {
					<-start
					result, err := idempotency.Do(db, "s", id, body, fixture.PlaceOrder(id), idempotency.WithWait(0))
					switch {
					case err == nil && !result.Replayed:
						won.Add(1)
					case errors.Is(err, idempotency.ErrInFlight),
						samePayload && err == nil,
						!samePayload && errors.Is(err, idempotency.ErrDigestMismatch):
						lost.Add(1)
					default:
						t.Errorf("round %d: unexpected outcome %+v, %v", round, result, err)
					}
				})
			}
			close(start)
			race.Wait()
			if won.Load() != 1 || lost.Load() != 1 {
				t.Errorf("round %d: got %d winners and %d losers, want 1 each", round, won.Load(), lost.Load())
			}
		}
	})
}

// Duplicates of an event that completed long ago do not wait for each other, so none gets ErrInFlight even with high
// network latency.
func TestDuplicatesOfCompletedEventAreNotInFlight(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{MaxConns: 40})
		fixture.RequireProcessed(t, db, "evt")
		// Simulate network latency.
		trace.BeforeEach(func(*pgx.Conn, string) { time.Sleep(10 * time.Millisecond) })
		var duplicates []*fixture.AsyncCall
		for range 200 {
			duplicates = append(duplicates, startOrderCall(db, "evt", idempotency.WithWait(500*time.Millisecond)))
		}
		for _, call := range duplicates {
			if result, err := call.Wait(t); err != nil || !result.Replayed {
				t.Errorf("got %+v, %v; want a replay", result, err)
			}
		}
	})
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
			return withHangLimit(t, fixture.OpenDB(t, fixture.DBOptions{Dialector: dialector, Config: idempotency.Config{Observe: observe}}))
		}
		db := open(postgres.Open(dsn))
		handles := map[string]*gorm.DB{"plain": db, "pipelined": open(pipeline.Open(dsn))}
		holder := holdWithoutLocks(t, db, "patient", "plain", "plain batch", "plain ordered", "pipelined", "pipelined batch", "pipelined ordered")
		patient := startOrderCall(db, "patient", idempotency.WithWait(fixture.LongTimeout))
		awaitBlockedSessions(t, db, 1)

		page := httptest.NewRecorder()
		tickets.Handler(db).ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/?source=s&id=patient", nil))
		if want := fmt.Sprint("blocked by backend ", fixture.SessionID(t, holder)); !strings.Contains(page.Body.String(), want) {
			t.Errorf("got a page without %q, which is the real holder:\n%s", want, page.Body)
		}

		var calls sync.WaitGroup
		for name, handle := range handles {
			calls.Go(func() {
				_, err := idempotency.Do(handle, "s", name, nil, fixture.MustNotRun(t), idempotency.WithWait(0))
				fixture.AssertError(t, err, idempotency.ErrInFlight)
			})
			for id, order := range map[string]idempotency.Option{name + " batch": {}, name + " ordered": idempotency.WithStrictOrder()} {
				calls.Go(func() {
					events := []idempotency.Event{{ID: "before " + id}, {ID: id}}
					results, err := idempotency.DoBatch(handle, "s", events, fixture.PlaceOrders, order)
					fixture.AssertError(t, err, idempotency.ErrInFlight)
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
		fixture.Eventually(t, "the event is listed as failed", func() bool { return fixture.QueryValue[int](t, db, listed) == 1 })

		fixture.RequireNoError(t, holder.Commit().Error)
		if result, err := patient.Wait(t); err != nil || !result.Replayed {
			t.Errorf("got %+v, %v after a long wait; want a replay", result, err)
		}
		for name, handle := range handles {
			fixture.RequireReplay(t, handle, name)
			fixture.RequireProcessed(t, handle, "before "+name+" batch")
		}
	}, testdb.PostgreSQL)
}
