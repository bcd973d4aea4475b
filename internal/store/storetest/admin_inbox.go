package storetest

import (
	"slices"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// awaitTick returns once the server's clock has advanced, so that the next change has a later time than the last.
func (f inboxFixture) awaitTick() {
	f.Helper()
	clock := f.add(newMessage("clock", "clock", ""))
	f.noError("Delete", f.inbox.Delete(f.ctx, f.e, clock.MessageID))
}

// addWaiting adds a message whose first attempt has failed, and whose second is due in an hour.
func (f inboxFixture) addWaiting(message store.NewMessage) store.DueMessage {
	f.Helper()
	due := f.add(message)
	f.reschedule(due, store.Schedule{RunAt: due.RunAt.Add(time.Hour), Attempts: 1, SafeUntil: due.SafeUntil})
	return due
}

func (f inboxFixture) summary(id store.MessageID) store.MessageSummary {
	f.Helper()
	found, err := f.inbox.Find(f.ctx, f.e, id.Key, 100)
	f.noError("Find", err)
	index := slices.IndexFunc(found, func(m store.MessageSummary) bool { return m.MessageID == id })
	if index < 0 {
		f.Fatalf("%v is not in the inbox", id.Key)
	}
	return found[index]
}

func testInboxDeadLetters(f inboxFixture) {
	added := f.addDeadLetter(newMessage("é", "z", "first"), day)
	f.add(newMessage("é", "pending", "pending"))
	second := f.summary(f.addDeadLetter(newMessage("b", "界", "second"), -day).MessageID)
	third := f.summary(f.addDeadLetter(newMessage("é", "界", "third"), day).MessageID)

	first := f.summary(added.MessageID)
	wantEqual(f.fixture, "Attempts", first.Attempts, 3)
	wantEqual(f.fixture, "LastError", first.LastError, "it failed: é'\\")
	wantEqual(f.fixture, "Expired", first.Expired, false)
	wantEqual(f.fixture, "Expired after SafeUntil", second.Expired, true)
	f.wantTime("ReceivedAt", first.ReceivedAt, added.ReceivedAt)
	f.wantTime("RunAt", first.RunAt, time.Time{})

	scopes := []store.Scope{{}, {Source: "é"}, {EventID: "界"}, {Since: second.FailedAt, Until: third.FailedAt}}
	f.wantDeadLetters(scopes[0], "first", "second", "third")
	f.wantDeadLetters(scopes[1], "first", "third")
	f.wantDeadLetters(scopes[2], "second", "third")
	f.wantDeadLetters(scopes[3], "second")
	counts, err := f.inbox.CountDeadLetters(f.ctx, f.e, scopes, 10)
	f.noError("CountDeadLetters", err)
	wantSlice(f.fixture, "CountDeadLetters", counts, []int64{3, 2, 2, 1})
	counts, err = f.inbox.CountDeadLetters(f.ctx, f.e, scopes, 2)
	f.noError("CountDeadLetters", err)
	wantSlice(f.fixture, "CountDeadLetters with a limit", counts, []int64{2, 2, 2, 1})

	for _, test := range []struct {
		scope store.Scope
		order store.Order
		after store.Position
		want  string
	}{
		{order: store.NewestFirst, want: "third"},
		{order: store.NewestFirst, after: third.Position, want: "second"},
		{order: store.OldestFirst, after: first.Position, want: "second"},
		{scope: scopes[1], order: store.NewestFirst, after: third.Position, want: "first"},
		{scope: scopes[1], order: store.OldestFirst, after: second.Position, want: "third"},
	} {
		page, err := f.inbox.DeadLetters(f.ctx, f.e, test.scope, test.order, test.after, 1)
		f.noError("DeadLetters", err)
		f.wantBodies("the next dead letter", page, test.want)
	}
}

func testInboxBacklog(f inboxFixture) {
	f.noError("Probe", f.inbox.Probe(f.ctx, f.e))
	overdue := f.add(newMessage("a", "overdue", ""))
	f.reschedule(overdue, store.Schedule{RunAt: overdue.RunAt.Add(-time.Hour)})
	f.add(newMessage("a", "new", ""))
	f.addWaiting(newMessage("b", "waiting", ""))
	f.addDeadLetter(newMessage("b", "dead", ""), day)
	f.addDeadLetter(newMessage("é", "dead", ""), day)

	backlog, err := f.inbox.Backlog(f.ctx, f.e)
	f.noError("Backlog", err)
	slices.SortFunc(backlog, func(a, b store.SourceBacklog) int { return strings.Compare(a.Source, b.Source) })
	for i := range backlog {
		source := &backlog[i]
		wantEqual(f.fixture, "whether OldestPending is set", source.OldestPending > 0, source.Pending > 0)
		wantEqual(f.fixture, "whether OldestDead is set", source.OldestDead > 0, source.Dead > 0)
		wantEqual(f.fixture, "whether OldestRetrying is set", source.OldestRetrying > 0, source.Retrying > 0)
		source.OldestRetrying = source.OldestRetrying.Truncate(time.Hour)
		source.OldestPending = source.OldestPending.Truncate(time.Hour)
		source.OldestDead = source.OldestDead.Truncate(time.Hour)
		source.Overdue = source.Overdue.Truncate(time.Hour)
	}
	wantSlice(f.fixture, "Backlog", backlog, []store.SourceBacklog{
		{Source: "a", Pending: 2, Retrying: 1, Overdue: time.Hour},
		{Source: "b", Pending: 1, Retrying: 1, Dead: 1},
		{Source: "é", Dead: 1},
	})
}

func testInboxSearches(f inboxFixture) {
	f.addWaiting(newMessage("a", "é 1", "waiting with a suffix"))
	waiting := f.addWaiting(newMessage("b", "é", "waiting"))
	f.add(newMessage("a", "é", "new"))
	f.addDeadLetter(newMessage("a", "é1", "dead"), day)
	running := f.add(newMessage("a", "running", "running"))
	_, err := f.inbox.Reserve(f.ctx, f.e, running.MessageID, running.RunAt, running.RunAt.Add(day))
	f.noError("Reserve", err)

	want := func(what string, bodies ...string) func([]store.MessageSummary, error) {
		return func(found []store.MessageSummary, err error) {
			f.noError(what, err)
			f.wantBodies(what, found, bodies...)
		}
	}
	want("Find", "new", "waiting", "waiting with a suffix")(f.inbox.Find(f.ctx, f.e, store.Key{EventID: "é"}, 10))
	want("Find in a source", "waiting")(f.inbox.Find(f.ctx, f.e, waiting.Key, 10))
	want("Pending", "new", "waiting with a suffix", "running")(f.inbox.Pending(f.ctx, f.e, store.Scope{Source: "a"}, 10))
	want("Pending in all sources", "new", "waiting with a suffix", "waiting")(f.inbox.Pending(f.ctx, f.e, store.Scope{}, 3))
	want("Pending of an event", "new", "waiting")(f.inbox.Pending(f.ctx, f.e, store.Scope{EventID: "é"}, 10))
	f.addWaiting(newMessage("b", "a", "waiting longer"))
	pendingAfter := func(scope store.Scope, after store.Position) ([]store.MessageSummary, error) {
		return f.inbox.PendingAfter(f.ctx, f.e, scope, after, 10)
	}
	want("PendingAfter", "new", "waiting with a suffix", "running")(pendingAfter(store.Scope{Source: "a"}, store.Position{}))
	want("PendingAfter with NotDue", "waiting with a suffix", "running")(pendingAfter(store.Scope{Source: "a", NotDue: true}, store.Position{}))
	want("PendingAfter one", "waiting longer")(pendingAfter(store.Scope{Source: "b"}, f.summary(waiting.MessageID).Position))
	wantEqual(f.fixture, "Running", f.summary(running.MessageID).Running, true)
	f.wantTime("FailedAt before a failure", f.summary(running.MessageID).FailedAt, time.Time{})
}

func testInboxRetryAndDiscard(f inboxFixture) {
	wantCount := func(what string, want int64) func(int64, error) {
		return func(got int64, err error) {
			f.noError(what, err)
			wantEqual(f.fixture, what, got, want)
		}
	}
	waiting := f.addWaiting(newMessage("a", "waiting", "waiting"))
	running := f.add(newMessage("a", "running", "running"))
	f.reschedule(running, running.Schedule)
	_, err := f.inbox.Reserve(f.ctx, f.e, running.MessageID, running.RunAt, running.RunAt.Add(day))
	f.noError("Reserve", err)
	safe := f.addDeadLetter(newMessage("a", "é'\\\"", "safe"), day)
	unlisted := f.addDeadLetter(newMessage("a", safe.EventID, "unlisted"), day)
	expired := f.addDeadLetter(newMessage("a", "expired", "expired"), -day)
	failedLater := f.addDeadLetter(newMessage("a", "later", "failed later"), day)
	batch := store.Batch{
		Messages: []store.MessageID{waiting.MessageID, running.MessageID, safe.MessageID, expired.MessageID, failedLater.MessageID},
		FailedBy: f.summary(expired.MessageID).FailedAt,
	}

	wantCount("Retry", 2)(f.inbox.Retry(f.ctx, f.e, batch, 0))
	f.wantDue(f.due(10, "a"), "waiting", safe.EventID)
	retried := f.mustBeDue(safe.MessageID)
	wantEqual(f.fixture, "the attempts and pauses", retried.Attempts+retried.Pauses, 0)
	f.wantTime("SafeUntil after Retry", retried.SafeUntil, safe.ReadAt.Add(day))

	expiry := f.summary(expired.MessageID).SafeUntil
	batch.ExpiredBy = expiry.Add(-time.Microsecond)
	wantCount("a retry that forces older messages", 0)(f.inbox.Retry(f.ctx, f.e, batch, day))
	batch.ExpiredBy = expiry
	wantCount("a forced retry", 1)(f.inbox.Retry(f.ctx, f.e, batch, day))
	forced := f.summary(expired.MessageID)
	wantEqual(f.fixture, "Expired after a forced retry", forced.Expired, false)
	wantEqual(f.fixture, "the delay", forced.RunAt.Sub(forced.FailedAt).Truncate(time.Hour), day)
	wantCount("a second retry", 0)(f.inbox.Retry(f.ctx, f.e, batch, 0))
	wantCount("AllowRetry", 1)(f.inbox.AllowRetry(f.ctx, f.e, store.Batch{Messages: []store.MessageID{expired.MessageID}, FailedBy: batch.FailedBy}))
	wantCount("a retry after that", 1)(f.inbox.Retry(f.ctx, f.e, batch, 0))

	batch.ReservedUntil = running.RunAt.Add(day - time.Microsecond)
	wantCount("a retry that ends an earlier reservation", 0)(f.inbox.Retry(f.ctx, f.e, batch, 0))
	batch.ReservedUntil = running.RunAt.Add(day)
	wantCount("a retry that ends the reservation", 1)(f.inbox.Retry(f.ctx, f.e, batch, 0))
	wantEqual(f.fixture, "Running after that", f.mustBeDue(running.MessageID).Running, false)

	wantCount("Discard of pending messages", 0)(f.inbox.Discard(f.ctx, f.e, batch))
	batch.Messages = append(batch.Messages, unlisted.MessageID)
	wantCount("Discard", 1)(f.inbox.Discard(f.ctx, f.e, batch))
	f.wantDeadLetters(store.Scope{}, "failed later")

	batch.FailedBy = f.summary(failedLater.MessageID).FailedAt
	wantCount("a forced retry before SafeUntil", 1)(f.inbox.Retry(f.ctx, f.e, batch, 0))
	f.wantTime("SafeUntil after a needlessly forced retry", f.mustBeDue(failedLater.MessageID).SafeUntil, failedLater.ReadAt.Add(day))
}

func testInboxCancel(f inboxFixture) {
	reserve := func(due store.DueMessage, duration time.Duration) bool {
		reserved, err := f.inbox.Reserve(f.ctx, f.e, due.MessageID, due.RunAt, due.RunAt.Add(duration))
		f.noError("Reserve", err)
		return reserved.OK
	}
	wantCancelled := func(batch store.Batch, want int64) {
		cancelled, err := f.inbox.Cancel(f.ctx, f.e, batch)
		f.noError("Cancel", err)
		wantEqual(f.fixture, "the result of Cancel", cancelled, want)
	}
	due := f.add(newMessage("a", "é", "due"))
	f.add(newMessage("a", "é", "unlisted"))
	running := f.add(newMessage("a", "running", "running"))
	reserve(running, day)
	killed := f.add(newMessage("a", "killed", "killed"))
	reserve(killed, -time.Hour)
	dead := f.addDeadLetter(newMessage("a", "dead", "dead"), day)
	waiting := f.addWaiting(newMessage("a", "waiting", "waiting"))
	previousError := f.summary(waiting.MessageID).LastError
	batch := store.Batch{Messages: []store.MessageID{due.MessageID, running.MessageID, killed.MessageID, dead.MessageID, waiting.MessageID}}

	wantCancelled(batch, 2) // The waiting message has failed after FailedBy.
	wantEqual(f.fixture, "whether a worker gets a message that it had polled", reserve(due, day), false)
	wantEqual(f.fixture, "Running of a dead letter", f.summary(killed.MessageID).Running, false)
	batch.FailedBy = due.RunAt.Add(day)
	wantCancelled(batch, 1)
	batch.ReservedUntil = running.RunAt.Add(day)
	wantCancelled(batch, 1)
	wantEqual(f.fixture, "the error", f.summary(due.MessageID).LastError, store.CancelReason)
	wantEqual(f.fixture, "the error after a failure", f.summary(waiting.MessageID).LastError, store.CancelPrefix+previousError)
	f.wantTime("SafeUntil", f.summary(due.MessageID).SafeUntil, due.SafeUntil)

	_, err := f.inbox.Retry(f.ctx, f.e, batch, 0)
	f.noError("Retry", err)
	wantEqual(f.fixture, "the error after a release", f.summary(due.MessageID).LastError, "")
	f.wantTime("FailedAt after a release", f.summary(due.MessageID).FailedAt, time.Time{})
	wantEqual(f.fixture, "the restored error", f.summary(waiting.MessageID).LastError, previousError)
}
