//go:build exhaustive

package tickets_test

import (
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/internal/triage"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// Pages read a bounded number of dead letters, and report it. An action needs the exact count.
func TestLargeInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "a-original")
		i.copyDeadLetter(triage.MaxScanned + 10)
		h := i.ui(allEnabled)
		checkPages(t, h, []pageCheck{
			{target: "/", want: []string{">10,011<", "10,000+ still unprocessed", "at least 10,000 events"}},
			{target: "/?dead", want: []string{">10,011 dead letters<", "10,000+", "The groups cover only"}},
			{target: "/?dead&id=origin", want: []string{"The search stopped", "Search older events"}, notWant: []string{"No dead letters"}},
			{target: "/?id=origin", want: []string{"too large to search completely"}},
			{target: "/?id=a-original", want: []string{"Dead letter."}},
		})
		const target = "/?confirm=discard&dead&id=origin"
		wantStatus(t, h, target, http.StatusOK, "Count all")
		submit(t, h, confirm(t, h, link(t, h, target, "<main>", "Count all"), "Discard 1 dead letter?"), "Discarded 1 message<")
	})
}

func TestPagingThroughEqualTimestamps(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		// Both timestamps span page boundaries. The older one is exactly at the end of a search window.
		var keys []testsql.Key
		var failures []testsql.Failure
		for n := 1; n <= 151; n++ {
			id := fmt.Sprintf("evt é&%d ", n)
			at := time.Date(2020, time.January, 2, 3, 4-n%2, 5, 0, time.UTC)
			for _, source := range []string{"a", "B"} {
				keys = append(keys, testsql.Key{Source: source, EventID: id, ClaimedAt: at})
				failures = append(failures, testsql.Failure{Source: source, EventID: id, Last: at, Reason: "declined"})
			}
		}
		for prefix, insert := range map[string]string{"/?": testsql.InsertKeys(t, keys...), "/?failed&": testsql.InsertFailures(t, failures...)} {
			db := testsql.Open(t, testdb.Of(t).DSN(t))
			execSQL(t, db, insert)
			for query, want := range map[string]int{
				"":                                302,
				"source=a":                        151,
				"id=evt":                          302,
				"id=vt&source=B":                  151,
				"before=2020-01-02T03:04:05Z":     152,
				"before_source=%00&before_id=%FF": 302,
			} {
				if got := countPagedEvents(t, tickets.Handler(db), prefix+query); got != want {
					t.Errorf("%s: got %d events, want %d", prefix+query, got, want)
				}
			}
		}
	})
}

// Totals are exact up to 1,000, and are marked as a lower bound above that.
func TestTotals(t *testing.T) {
	testdb.Each(t, func(t *testing.T) {
		now := time.Now().Add(-time.Second)
		var keys []testsql.Key
		failures := []testsql.Failure{{Source: "old", EventID: "lost", Last: longAgo, Reason: "declined"}}
		for source, count := range map[string]int{"few": 50, "limit": 1000, "many": 1001} {
			for n := range count {
				keys = append(keys, testsql.Key{Source: source, EventID: fmt.Sprint("evt_", n), ClaimedAt: now})
				failures = append(failures, testsql.Failure{Source: source, EventID: fmt.Sprint("lost_", n), Last: now, Reason: "declined"})
			}
		}
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, testsql.InsertKeys(t, keys...)+testsql.InsertFailures(t, failures...))
		withFrozenClock(t, dsn, func(t *testing.T, h http.Handler) {
			checkPages(t, h, []pageCheck{
				{target: "/", want: []string{"Showing 5 of 1,000&#43;<", "Showing 50 of 1,000&#43;<", "View all", "Next page"}},
				{
					target:  "/?source=few",
					want:    []string{"Showing 5 of 50<", ">50 total<", `"?failed=&amp;source=few"`},
					notWant: []string{"Next page"},
				},
				{target: "/?source=limit", want: []string{"Showing 5 of 1,000<", "Showing 50 of 1,000<"}},
				{target: "/?source=many", want: []string{"Showing 5 of 1,000&#43;<", "Showing 50 of 1,000&#43;<"}},
				{target: "/?source=few&before=2999-01-01T00:00:00Z", want: []string{"Showing 50 of 50 remaining<"}},
				{target: "/?failed&source=limit&before=2999-01-01T00:00:00Z", want: []string{">1,000 unresolved failures<", "Showing 50<"}},
				{target: "/?id=evt_99", want: []string{">22 total<"}},
				{target: "/?failed&source=few", want: []string{">50 unresolved failures<"}, notWant: []string{"Next page"}},
				{target: "/?failed&source=many", want: []string{">1,001 unresolved failures<", "Next page"}},

				// This source is not in the menu, because its failure is not among the newest 1,000.
				{target: "/?source=old&id=nothing", want: []string{"No events match"}, notWant: []string{"Unknown source"}},
			})
		})
	})
}

func TestHeldMessagesHideNoFailure(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliverMessage(inbox.Message{Source: "shopify", ID: "poison", OrderingKey: "busy"}, errors.New("connection refused"))
		i.copyDeadLetter(triage.MaxScanned + 10)
		h := i.ui(allEnabled)
		wantStatus(t, h, "/?pending", http.StatusOK, "More may be failing")

		execSQL(t, i.db, `UPDATE idempotency_keys_inbox SET ordering_key = 'busy', ordering_position = 9000000000000000000,
			held_until = run_at, attempts = 0, failed_at = NULL, last_error = '' WHERE event_id <> 'poison'`)
		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000' WHERE event_id = 'poison'")
		found := []string{">1 failing<", "connection refused", ">poison<", "all that are failing"}
		checkPages(t, h, []pageCheck{
			{target: "/?pending", want: found},
			{target: "/?pending&error=refused", want: found},
			{target: "/?pending&ordering_key=busy", want: found},
			{target: "/?id=busy", want: []string{">poison<", "Showing 50 of 1,000&#43;"}},
			{target: link(t, h, "/?pending", "<main>", "held back"), want: []string{"10,000+ held back"}, notWant: []string{">poison<", "one error"}},
		})
	})
}
