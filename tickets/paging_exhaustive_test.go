//go:build exhaustive

package tickets_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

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
				{target: "/?id=evt_99", want: []string{"Exactly this ID", ">20 total<"}},
				{target: "/?failed&source=few", want: []string{">50 unresolved failures<"}, notWant: []string{"Next page"}},
				{target: "/?failed&source=many", want: []string{">1,001 unresolved failures<", "Next page"}},
				{target: "/?source=old&id=nothing", want: []string{"No events match"}, notWant: []string{"stored for the source"}},
			})
		})
	})
}
