package triage_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

var allPending = triage.Selection{Kinds: triage.AllPending}

func (a *app) wantCancel(selection triage.Selection, want int64, remaining triage.Counts) {
	a.t.Helper()
	done, err := a.Cancel(a.ctx, selection, triage.CancelOptions{})
	requireNoError(a.t, err)
	wantEqual(a.t, "the cancelled messages", done.Cancelled, want)
	wantEqual(a.t, "the remaining messages", done.Remaining.Counts, remaining)
}

// seedDue is seedDeadLetters for messages that are due.
func (a *app) seedDue(count int) {
	a.t.Helper()
	a.seedDeadLetters(count)
	a.exec("UPDATE idempotency_keys_inbox SET run_at = received_at, safe_until = '2100-01-01 00:00:00.000000'")
}

func TestCancelRacingWithWorkersRunsOrCancelsEachMessage(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		const messages = 300
		var calls [messages]atomic.Int64
		started := make(chan struct{}, 2*messages)
		a.inbox.HandleExternal("mail", func(_ context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
			n, err := strconv.Atoi(m.ID)
			calls[n].Add(1)
			started <- struct{}{}
			return nil, err
		})
		for n := range messages {
			requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: "mail", ID: strconv.Itoa(n)}))
		}
		finished := make(chan error, 1)
		go func() { finished <- a.inbox.RunOnce(a.ctx) }()
		<-started
		cancelled, err := a.inbox.Cancel(a.ctx, inbox.Filter{Source: "mail"})
		if !errors.Is(err, inbox.ErrStillPending) {
			requireNoError(t, err)
		}
		requireNoError(t, <-finished)

		dead, err := a.List(a.ctx, triage.Selection{Kinds: triage.DeadLetters}, triage.Cursor{}, messages)
		requireNoError(t, err)
		wantEqual(t, "the dead letters", int64(len(dead.Events)), cancelled)
		for n := range messages {
			outcomes := calls[n].Load()
			if slices.ContainsFunc(dead.Events, func(e triage.Event) bool { return e.Key.EventID == strconv.Itoa(n) }) {
				outcomes++
			}
			wantEqual(t, fmt.Sprint("the calls and dead letters of message ", n), outcomes, 1)
		}
	})
}

func TestInboxCancelStopsAllButRunningMessagesAndLosesNothing(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		add := func(source, id string) {
			requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: source, ID: id, Body: []byte(id)}))
		}
		for _, id := range []string{"running", "retried", "redelivered", "discarded"} {
			add("mail", id)
		}
		add("other", "retried")
		a.exec("UPDATE idempotency_keys_inbox SET running = TRUE, run_at = '2100-01-01 00:00:00.000000' WHERE event_id = 'running'")
		bodies := make(chan string, 10)
		a.inbox.Handle("mail", func(_ *gorm.DB, m inbox.Message) error {
			bodies <- string(m.Body)
			return nil
		})
		wantProcessed := func(want string) {
			requireNoError(t, a.inbox.RunOnce(a.ctx))
			got := ""
			if len(bodies) > 0 {
				got = <-bodies
			}
			wantEqual(t, "the processed message", got, want)
		}

		_, err := a.inbox.Cancel(a.ctx, inbox.Filter{})
		wantEqual(t, "whether the zero filter is rejected", errors.Is(err, idempotency.ErrInvalidConfig), true)
		cancelled, err := a.inbox.Cancel(a.ctx, inbox.Filter{ID: "discarded"})
		wantEqual(t, "the result for one ID", fmt.Sprint(cancelled, err), "1 <nil>")
		cancelled, err = a.inbox.Cancel(a.ctx, inbox.Filter{Source: "mail"})
		wantEqual(t, "the result for the source", fmt.Sprint(cancelled, errors.Is(err, inbox.ErrStillPending)), "2 true")
		wantProcessed("")

		a.wantRetry(triage.Selection{Kinds: everything, EventID: "retried"}, triage.RetryOptions{}, triage.Counts{Dead: 1})
		wantProcessed("retried")
		add("mail", "redelivered")
		wantProcessed("redelivered")
		a.wantDiscard(triage.Selection{Kinds: everything, ErrorContains: "cancelled by an operator"}, triage.Counts{Dead: 1})
		wantEqual(t, "the pending messages", a.count(allPending).Counts, triage.Counts{Due: 1, Running: 1})
	})
}

func TestCancelCoversOnlyWhatWasCounted(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		nothing := a.count(allPending)
		a.seedDue(3)
		all := a.count(allPending)
		group := a.count(triage.Selection{Kinds: triage.AllPending, Group: all.Groups[0].ID})
		requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: "s0", ID: "later"}))
		a.exec("UPDATE idempotency_keys_inbox SET attempts = 1")
		a.exec(`UPDATE idempotency_keys_inbox SET last_error = 'error 0', failed_at = '2026-04-01 00:00:00.000000',
			run_at = '2100-01-01 00:00:00.000000' WHERE source = 's1'`)

		a.wantCancel(nothing.Confirmed, 0, triage.Counts{})
		a.wantCancel(group.Confirmed, 1, triage.Counts{Waiting: 1})
		a.wantCancel(all.Confirmed, 2, triage.Counts{Due: 1}) // Another failure does not save a counted message.
		a.wantRetry(triage.Selection{Kinds: everything, ErrorContains: "error 0"}, triage.RetryOptions{}, triage.Counts{})

		a.wantRetry(triage.Selection{Kinds: everything}, triage.RetryOptions{}, triage.Counts{Dead: 3})
		a.wantCancel(all.Confirmed, 0, triage.Counts{Due: 4}) // They were released after the count.
	})
}

func TestRetryOmitsAWaitingMessageThatFailedAfterTheCount(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(2)
		a.exec("UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000'")
		counted := a.count(triage.Selection{Kinds: everything})
		a.failMessages("waiting", "no")
		a.wantRetry(counted.Confirmed, triage.RetryOptions{}, triage.Counts{Waiting: 2})
	})
}

func TestInterruptedCancelCanBeRepeated(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDue(600)
		ctx, interrupt := context.WithCancel(a.ctx)
		defer interrupt()

		done, err := a.Cancel(ctx, allPending, triage.CancelOptions{Progress: func(triage.Counts) { interrupt() }})
		wantEqual(t, "whether the error is the interruption", errors.Is(err, context.Canceled), true)
		wantEqual(t, "the first batch", done.Cancelled, store.MaxBatchSize)
		a.wantCancel(allPending, 600-store.MaxBatchSize, triage.Counts{})
	})
}

// The operator's check that the event was never processed does not hold for as long as a dead letter may be kept.
func TestCancelledForcedRetryNeedsForceAgain(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(1)
		a.exec("UPDATE idempotency_keys_inbox SET safe_until = '2020-01-01 00:00:00.000000'")
		a.wantRetry(triage.Selection{Kinds: everything}, triage.RetryOptions{Force: true}, triage.Counts{Dead: 1})
		a.wantCancel(allPending, 1, triage.Counts{})
		a.wantRetry(triage.Selection{Kinds: everything}, triage.RetryOptions{}, triage.Counts{Expired: 1})
	})
}
