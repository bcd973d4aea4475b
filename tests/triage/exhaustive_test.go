//go:build exhaustive

package triage_test

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/triage"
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

func TestConcurrentOperatorsChangeEachMessageOnce(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		const letters = 1500
		a.seedDeadLetters(letters)
		var retried, discarded atomic.Int64
		var operators sync.WaitGroup
		run := func(total *atomic.Int64, action func() (triage.Counts, error)) {
			operators.Go(func() {
				done, err := action()
				wantEqual(t, "the error", err, nil)
				total.Add(done.Total())
			})
		}
		for _, source := range []string{"", "s1"} {
			selection := triage.Selection{Kinds: everything, Source: source}
			run(&retried, func() (triage.Counts, error) { return a.Retry(a.ctx, selection, triage.RetryOptions{}) })
			run(&discarded, func() (triage.Counts, error) { return a.Discard(a.ctx, selection, nil) })
		}
		operators.Wait()

		wantEqual(t, "the changed messages", retried.Load()+discarded.Load(), letters)
		pending, err := a.ListPending(a.ctx, triage.Selection{}, letters)
		requireNoError(t, err)
		wantEqual(t, "the pending messages", int64(len(pending.Events)), retried.Load())
	})
}

// Pages have each event once, in order, although a thousand of each kind have the same time.
func TestListPagesThroughBothTables(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(2500)
		a.seedFailures(1500)
		for _, test := range []struct {
			selection triage.Selection
			want      int
		}{
			{triage.Selection{Kinds: everything}, 4000},
			{triage.Selection{Kinds: triage.Failures}, 1500},
			{triage.Selection{Kinds: everything, Source: "s1", ErrorContains: "ROR 1"}, 267},
			{triage.Selection{Kinds: everything, Since: seedTime.Add(time.Second), Until: seedTime.Add(2 * time.Second)}, 1500},
			{triage.Selection{Kinds: everything, IDContains: "100007"}, 20},
			{triage.Selection{Kinds: everything, EventID: "f1000007"}, 1},
			{triage.Selection{Kinds: everything, EventID: "f100000"}, 0},
			{triage.Selection{Kinds: everything, ErrorContains: "%"}, 0},
		} {
			var listed []string
			for page := (triage.Page{}); len(listed) == 0 || !page.Next.IsZero(); {
				var err error
				page, err = a.List(a.ctx, test.selection, page.Next, 1100)
				requireNoError(t, err)
				for _, event := range page.Events {
					listed = append(listed, fmt.Sprint(event.FailedAt.Unix(), event.Key.Source, event.Key.EventID))
				}
				if len(page.Events) == 0 {
					break
				}
			}
			slices.Reverse(listed)
			what := fmt.Sprintf("%+v", test.selection)
			wantEqual(t, what+": whether the events are in order", slices.IsSorted(listed), true)
			wantEqual(t, what+": the listed events", len(listed), test.want)
			wantEqual(t, what+": the distinct events", len(slices.Compact(listed)), test.want)
			wantEqual(t, what+": the counted events", a.count(test.selection).Total(), int64(test.want))
		}

		hours, err := a.CountByHour(a.ctx, everything, "s0", seedTime.Add(-time.Hour))
		requireNoError(t, err)
		wantEqual(t, "the counts by hour", hours, [24]int64{1: 834 + 500})
	})
}

func TestRetryPagesThroughWaitingMessages(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(3300)
		a.exec("UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000'")
		selection := triage.Selection{Kinds: everything}
		wantEqual(t, "the count", a.count(selection).Counts, triage.Counts{Waiting: 3300})
		a.wantRetry(selection, triage.RetryOptions{}, triage.Counts{Waiting: 3300})
	})
}

// Each retry moves more than a page of messages ahead of its cursor, or behind it.
func TestSpreadRetryMeetsEachMessageOnce(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(3300)
		a.exec("UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000', attempts = 0 WHERE source = 's0'")
		a.exec("UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000' WHERE source = 's1'")
		a.exec("UPDATE idempotency_keys_inbox SET source = 'one'")
		a.wantRetry(a.count(triage.Selection{Kinds: everything}).Confirmed, triage.RetryOptions{Rate: 50}, triage.Counts{Dead: 1100, Waiting: 2200})
	})
}

// More than a page of messages are due at the same time, with and without a failure.
func TestCancelPagesThroughPendingMessages(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(3300)
		a.exec("UPDATE idempotency_keys_inbox SET run_at = '2020-01-01 00:00:00.000000'")
		a.exec("UPDATE idempotency_keys_inbox SET failed_at = NULL, last_error = '' WHERE source = 's1'")
		a.exec("UPDATE idempotency_keys_inbox SET source = 'one'")

		// A worker takes a message of the first page during the count.
		counted, err := a.Count(a.ctx, allPending, func(triage.Counts) {
			a.exec("UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000' WHERE event_id = '1000001'")
		})
		requireNoError(t, err)
		wantEqual(t, "the count", counted.Counts, triage.Counts{Due: 3300})
		a.wantCancel(counted.Confirmed, 3300, triage.Counts{})
	})
}
