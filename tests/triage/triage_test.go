package triage_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// failMessages gives the source "jobs" a handler that fails with a message's body, and permanently unless the ID begins with
// "waiting". It then adds and runs messages, each given as an ID and a body.
func (a *app) failMessages(idsAndBodies ...string) {
	a.t.Helper()
	in, err := inbox.New(a.db, inbox.Config{Backoff: func(int) time.Duration { return time.Hour }})
	requireNoError(a.t, err)
	in.Handle("jobs", func(_ *gorm.DB, m inbox.Message) error {
		if strings.HasPrefix(m.ID, "waiting") {
			return errors.New(string(m.Body))
		}
		return idempotency.Permanent(errors.New(string(m.Body)))
	})
	for pair := range slices.Chunk(idsAndBodies, 2) {
		requireNoError(a.t, in.Add(a.db, inbox.Message{Source: "jobs", ID: pair[0], Body: []byte(pair[1])}))
	}
	requireNoError(a.t, in.RunOnce(a.ctx))
}

// A message's attempts are counted once, as a message, and not also as a failure.
func TestBacklogCountsEachEventOnce(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.failMessages("dead", "no", "waiting", "not yet")
		a.failCall("calls", "failed", "no")
		a.failCall("calls", "resolved", "no")
		_, err := idempotency.Do(a.db, "calls", "resolved", nil, func(*gorm.DB) error { return nil })
		requireNoError(t, err)
		requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: "typo", ID: "new"}))
		a.exec("UPDATE idempotency_keys_inbox SET run_at = '2020-01-01 00:00:00.000000' WHERE source = 'typo'")

		var got []string
		for _, s := range a.backlog().Sources {
			got = append(got, fmt.Sprint(s.Source, " ", s.Failures, s.Pending, s.Retrying, s.Dead, s.Stalled()))
		}
		wantEqual(t, "the backlog", strings.Join(got, ", "), "calls 1 0 0 0 false, jobs 0 1 1 1 false, typo 0 1 0 0 true")
	})
}

// A call that a handler makes outside its transaction has no row in the inbox, so its failure is recorded.
func TestCallFromExternalHandlerIsRecorded(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.inbox.HandleExternal("jobs", func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
			inHandler := *a
			inHandler.db = a.db.WithContext(idempotency.WithoutScope(ctx))
			inHandler.failCall("calls", "inner", "no")
			return nil, nil
		})
		requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: "jobs", ID: "outer"}))
		requireNoError(t, a.inbox.RunOnce(a.ctx))
		wantEqual(t, "the events", a.count(triage.Selection{Kinds: everything}).Counts, triage.Counts{Failures: 1})
	})
}

func TestWithoutInboxTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutInbox(t, testdb.Of(t))
		a.failCall("calls", "failed", "no")

		tables, err := a.Tables(a.ctx)
		requireNoError(t, err)
		wantEqual(t, "the readable kinds", tables.Kinds(), triage.Failures)
		wantEqual(t, "whether the inbox is absent", errors.Is(a.backlog().Tables.Inbox, store.ErrNoInbox), true)
		wantEqual(t, "the failures", a.backlog().Sources[0].Failures, 1)
		found, err := a.FindMessages(a.ctx, store.Key{EventID: "failed"})
		requireNoError(t, err)
		wantIDs(t, found)
		_, err = a.Count(a.ctx, triage.Selection{Kinds: everything}, nil)
		wantEqual(t, "whether a selection of messages fails", errors.Is(err, idempotency.ErrSchema), true)
		a.wantDiscard(triage.Selection{Kinds: tables.Kinds()}, triage.Counts{Failures: 1})

		// An application's own table of that name, and a missing failures table, fail no health check.
		a.exec("CREATE TABLE idempotency_keys_inbox (id integer)")
		a.exec("DROP TABLE idempotency_keys_failures")
		wantEqual(t, "the readable kinds", a.backlog().Tables.Kinds(), 0)
	})
}

func TestGroupsAreByFirstLine(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.failMessages("a", "Größe\nstack 1", "b", "Größe\nstack 2", "c", "Größe 2")
		a.failCall("calls", "d", "Größe")

		groups := a.count(triage.Selection{Kinds: everything}).Groups
		wantEqual(t, "the groups", fmt.Sprintln(len(groups), groups[0].Reason, groups[0].Count, groups[0].Sources), "2 Größe 3 [calls jobs]\n")
		wantEqual(t, "the matches of a later line", a.count(triage.Selection{Kinds: everything, ErrorContains: "ÖßE\nSTACK"}).Total(), 2)
		a.wantDiscard(triage.Selection{Kinds: everything, Group: groups[0].ID}, triage.Counts{Dead: 2, Failures: 1})
		wantEqual(t, "the remaining group", a.count(triage.Selection{Kinds: everything}).Groups[0].Reason, "Größe 2")
	})
}

func TestActionOmitsWhatFailedAfterTheCount(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		nothing := a.count(triage.Selection{Kinds: everything})
		a.seedDeadLetters(3)
		a.seedFailures(2)
		summary := a.count(triage.Selection{Kinds: everything})
		a.failMessages("later", "no")
		a.failCall("s0", "f1000000", "again")

		a.wantDiscard(nothing.Confirmed, triage.Counts{})
		a.wantDiscard(summary.Confirmed, triage.Counts{Dead: 3, Failures: 1})
	})
}

func TestConfirmationDoesNotCompareTheClocksOfDifferentKinds(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedFailures(1)
		a.exec("UPDATE idempotency_keys_failures SET last_at = '2100-01-01 00:00:00.000000'")
		onlyFailures := a.count(triage.Selection{Kinds: everything})
		a.seedDeadLetters(1)
		both := a.count(triage.Selection{Kinds: everything})
		a.failMessages("later", "no")

		a.wantDiscard(onlyFailures.Confirmed, triage.Counts{Failures: 1})
		a.wantDiscard(both.Confirmed, triage.Counts{Dead: 1})
	})
}

// A call that began before the count fails after it.
func TestFailureHasTheTimeAtWhichItsCallEnded(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		var running time.Time
		_, err := idempotency.Do(a.db, "calls", "slow", nil, func(*gorm.DB) error {
			running = time.Now().Truncate(time.Microsecond)
			return errors.New("too slow")
		})
		wantEqual(t, "whether the call failed", err != nil, true)
		a.awaitFailure("calls", "slow", "too slow")
		wantEqual(t, "the failures since then", a.count(triage.Selection{Kinds: everything, Since: running}).Failures, 1)
	})
}

func TestErrorFilterMatchesTheDisplayedMismatch(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedFailures(1)
		a.exec("UPDATE idempotency_keys_failures SET reason = '" + store.MismatchReason + "'")
		for _, text := range []string{"a different payload", "another payload"} {
			wantEqual(t, "the matches of "+text, a.count(triage.Selection{Kinds: everything, ErrorContains: text}).Failures, 1)
		}
	})
}

// After a fix, a forced retry of its error must not include a payload that the event's key has since rejected.
func TestErrorFilterIgnoresThePreviousError(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.failMessages("dead", "a different payload"+store.PreviousErrorLabel+"timeout")
		for text, want := range map[string]int64{"different payload": 1, "timeout": 0} {
			wantEqual(t, "the matches of "+text, a.count(triage.Selection{Kinds: everything, ErrorContains: text}).Dead, want)
		}
	})
}

func TestRetryIncludesWaitingMessagesAndSkipsExpiredOnes(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.failMessages("dead", "no", "expired", "no", "waiting", "no", "waiting for another reason", "else")
		a.failCall("jobs", "failed", "no")
		a.exec("UPDATE idempotency_keys_inbox SET safe_until = '2020-01-01 00:00:00.000000' WHERE event_id = 'expired'")
		selection := triage.Selection{Kinds: everything, ErrorContains: "no"}
		wantEqual(t, "the count", a.count(selection).Counts, triage.Counts{Failures: 1, Dead: 2, Waiting: 1, Expired: 1})

		a.wantRetry(selection, triage.RetryOptions{}, triage.Counts{Dead: 1, Waiting: 1, Expired: 1})
		a.wantRetry(selection, triage.RetryOptions{Force: true}, triage.Counts{Dead: 1})
		a.wantDiscard(triage.Selection{Kinds: triage.DeadLetters | triage.Waiting}, triage.Counts{})

		var handled atomic.Int64
		a.inbox.Handle("jobs", func(*gorm.DB, inbox.Message) error {
			handled.Add(1)
			return nil
		})
		requireNoError(t, a.inbox.RunOnce(a.ctx))
		wantEqual(t, "the handled messages", handled.Load(), 3)
		pending, err := a.ListPending(a.ctx, triage.Selection{}, 10)
		requireNoError(t, err)
		wantIDs(t, pending.Events, "waiting for another reason")
	})
}

// A new message does not wait for the whole of a large retry, and a second retry speeds that up.
func TestRetryIsSpreadOut(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(200)
		a.wantRetry(triage.Selection{Kinds: everything}, triage.RetryOptions{Rate: 1}, triage.Counts{Dead: 200})
		requireNoError(t, a.inbox.Add(a.db, inbox.Message{Source: "s0", ID: "new"}))

		pending, err := a.ListPending(a.ctx, triage.Selection{}, 1000)
		requireNoError(t, err)
		first := pending.Events[0]
		last := pending.Events[200]
		wantIDs(t, []triage.Event{first, last}, "1000000", "1000197")

		_, err = a.Retry(a.ctx, triage.Selection{Kinds: everything}, triage.RetryOptions{})
		requireNoError(t, err)
		wantEqual(t, "the messages after a faster retry", a.count(allPending).Counts, triage.Counts{Due: 201})
	})
}

func TestInterruptedRetryCanBeRepeated(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(600)
		selection := triage.Selection{Kinds: everything}
		ctx, cancel := context.WithCancel(a.ctx)
		defer cancel()

		done, err := a.Retry(ctx, selection, triage.RetryOptions{Progress: func(triage.Counts) { cancel() }})
		wantEqual(t, "whether the error is the cancellation", errors.Is(err, context.Canceled), true)
		wantEqual(t, "the first batch", done, triage.Counts{Dead: store.MaxBatchSize})
		a.wantRetry(selection, triage.RetryOptions{}, triage.Counts{Dead: 600 - store.MaxBatchSize})
	})
}

func TestForceOmitsWhatExpiredAfterTheCount(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(3)
		a.exec("UPDATE idempotency_keys_inbox SET safe_until = '2020-01-01 00:00:00.000000' WHERE source = 's0'")
		summary := a.count(triage.Selection{Kinds: everything})
		wantEqual(t, "the count", summary.Counts, triage.Counts{Dead: 3, Expired: 1})

		a.exec("UPDATE idempotency_keys_inbox SET safe_until = '2020-01-02 00:00:00.000000' WHERE source = 's1'")
		a.wantRetry(summary.Confirmed, triage.RetryOptions{Force: true}, triage.Counts{Dead: 2, Expired: 1})
		remaining, err := a.List(a.ctx, triage.Selection{Kinds: triage.DeadLetters}, triage.Cursor{}, 10)
		requireNoError(t, err)
		wantIDs(t, remaining.Events, "1000001")
	})
}

func TestSecondRetryCanSlowDownTheFirst(t *testing.T) {
	t.Parallel()
	eachDatabase(t, func(t *testing.T, a *app) {
		a.seedDeadLetters(200)
		soon := time.Now().Add(2*time.Minute).UTC().Format(time.DateTime) + ".000000"
		if a.db.Name() == "postgres" {
			soon += "Z"
		}
		a.exec("UPDATE idempotency_keys_inbox SET attempts = 0, run_at = '" + soon + "'")
		a.wantRetry(triage.Selection{Kinds: everything}, triage.RetryOptions{Rate: 1}, triage.Counts{Waiting: 200})

		var postponed int64
		requireNoError(t, a.db.Raw("SELECT count(*) FROM idempotency_keys_inbox WHERE run_at > '"+soon+"'").Scan(&postponed).Error)
		wantEqual(t, "whether messages were postponed", postponed > 0, true)
	})
}
