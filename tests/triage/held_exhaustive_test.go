//go:build exhaustive

package triage_test

import (
	"context"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
)

func TestNoBacklogHidesAFailingMessage(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedHeld(101_000)
		a.update("1000002", asFailing+", received_at = '2020-01-01 00:00:00.000000'")

		report, err := a.Inspect(a.ctx)
		requireNoError(t, err)
		capped := report.Backlog.Sources[2]
		wantEqual(t, "whether the source is capped", capped.Capped, true)
		wantEqual(t, "Retrying", capped.Retrying, 1)
		wantEqual(t, "whether OldestPending includes the message", capped.OldestPending > time.Since(seedTime.AddDate(-1, 0, 0)), true)
		wantEqual(t, "whether it is a finding", report.Has("failing-messages"), true)

		refused := triage.Selection{Kinds: triage.Retryable, ErrorContains: "refused"}
		wantIDs(t, a.listPending(allPending).Events[:1], "1000002")
		wantIDs(t, a.listPending(refused).Events, "1000002")
		wantIDs(t, a.listPending(triage.Selection{OrderingKey: "order", ErrorContains: "refused"}).Events, "1000002")
		wantEqual(t, "MayOmitFailing", a.listPending(refused).MayOmitFailing, false)
		summary, err := a.Summarize(a.ctx, refused)
		requireNoError(t, err)
		wantEqual(t, "the summarized messages", summary.Failing, 1)

		a.wantUnfinishedSearchesReported()
		a.wantRetry(a.count(refused).Confirmed, triage.RetryOptions{}, triage.Counts{Waiting: 1})
	})
}

func (a *app) wantUnfinishedSearchesReported() {
	a.t.Helper()
	keys, err := backends.New(a.Table).For(a.db.Name())
	requireNoError(a.t, err)
	slow := triage.New(a.db, slowStore{Store: keys}, a.Table, a.Retention)
	report, err := slow.Inspect(a.ctx)
	requireNoError(a.t, err)
	wantEqual(a.t, "whether the timeout is a finding", report.Has("uncounted-messages"), true)
	wantEqual(a.t, "the sources that are still counted", len(report.Backlog.Sources), 3)
	page, err := slow.ListPending(a.ctx, allPending, 50)
	requireNoError(a.t, err)
	wantEqual(a.t, "MayOmitFailing after a timeout", page.MayOmitFailing, true)
}

// slowStore times out in each search for failing messages.
type slowStore struct{ store.Store }

func (s slowStore) Inbox() store.Inbox { return slowInbox{Inbox: s.Store.Inbox()} }

type slowInbox struct{ store.Inbox }

func (slowInbox) CountRetrying(context.Context, store.Executor, string) (int64, time.Duration, error) {
	return 0, 0, context.DeadlineExceeded
}

func (i slowInbox) Pending(ctx context.Context, e store.Executor, scope store.Scope, limit int) ([]store.MessageSummary, error) {
	if scope.Failed {
		return nil, context.DeadlineExceeded
	}
	return i.Inbox.Pending(ctx, e, scope, limit)
}

func TestOrderingKeyIsFoundAmongManyDeadLetters(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(triage.MaxScanned + 1000)
		a.update("1000000", "ordering_key = 'order', ordering_position = 1")
		a.update("1000001", "ordering_key = 'mismatch'")
		wantIDs(t, a.listFrom(ofKey("order"), triage.Cursor{}).Events, "1000000")

		first := a.listFrom(ofKey("mismatch"), triage.Cursor{})
		wantEqual(t, "whether the search has stopped", first.Partial, true)
		wantIDs(t, a.listFrom(ofKey("mismatch"), first.Next).Events, "1000001")
		a.wantDiscard(ofKey("mismatch"), triage.Counts{Dead: 1})
	})
}
