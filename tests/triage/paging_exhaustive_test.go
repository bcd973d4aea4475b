//go:build exhaustive

package triage_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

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
