//go:build exhaustive

package triage_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// A source with few dead letters is counted exactly, however many an earlier one has.
func TestLargeBacklogIsCapped(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		const letters = 102_000
		a.seedDeadLetters(letters)
		a.exec("UPDATE idempotency_keys_inbox SET source = 'small' WHERE event_id IN ('1000000', '1000003')")

		sources := a.backlog().Sources
		wantEqual(t, "the small source", fmt.Sprint(sources[3].Dead, sources[3].Capped), "2 false")
		for i, want := range []string{"33998 false", "34000 false", "32002 true"} {
			wantEqual(t, "the source "+sources[i].Source, fmt.Sprint(sources[i].Dead, sources[i].Capped), want)
		}
		stats, err := a.inbox.Stats(a.ctx)
		requireNoError(t, err)
		wantEqual(t, "whether Stats is capped", stats.Capped, true)

		report, err := doctor.Inspect(a.ctx, a.db)
		requireNoError(t, err)
		encoded, err := json.Marshal(report)
		requireNoError(t, err)
		for _, mark := range []string{`"capped":true`, "Dead letters in the inbox: at least"} {
			wantEqual(t, "whether doctor reports "+mark, strings.Contains(string(encoded), mark), true)
		}
	})
}

func TestBoundedSearchesSayWhereTheyStopped(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(triage.MaxScanned + 1000)
		oldest := triage.Selection{Kinds: triage.DeadLetters, IDContains: "1000000"}

		page, err := a.List(a.ctx, oldest, triage.Cursor{}, 10)
		requireNoError(t, err)
		wantEqual(t, "Partial of the first page", page.Partial, true)
		wantIDs(t, page.Events)
		page, err = a.List(a.ctx, oldest, page.Next, 10)
		requireNoError(t, err)
		wantEqual(t, "Partial of the second page", page.Partial, false)
		wantIDs(t, page.Events, "1000000")

		summary, err := a.Summarize(a.ctx, triage.Selection{Kinds: triage.DeadLetters})
		requireNoError(t, err)
		wantEqual(t, "Partial of the summary", summary.Partial, true)
		wantEqual(t, "the summarized events", summary.Dead, triage.MaxScanned)
		a.wantDiscard(summary.Confirmed, triage.Counts{Dead: triage.MaxScanned + 1000})
	})
}
