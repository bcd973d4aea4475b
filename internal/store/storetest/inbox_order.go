package storetest

import (
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

var sequence = store.Sequence{Source: "source", OrderingKey: "é'\\ key"}

func orderedMessage(eventID, body string) store.NewMessage {
	message := newMessage(sequence.Source, eventID, body)
	message.OrderingKey = sequence.OrderingKey
	return message
}

func (f inboxFixture) wantFirst(want store.OrderedMessage) {
	f.Helper()
	head, err := f.inbox.Head(f.ctx, f.e, sequence, 1)
	f.noError("Head", err)
	first := head.First()
	if want.IsHeld {
		f.wantTime("HeldUntil", first.HeldUntil, f.summaryOf(want.EventID).RunAt)
	}
	first.HeldUntil = time.Time{}
	wantEqual(f.fixture, "the first message", first, want)
}

func (f inboxFixture) summaryOf(eventID string) store.MessageSummary {
	f.Helper()
	found, err := f.inbox.Find(f.ctx, f.e, store.Key{Source: sequence.Source, EventID: eventID}, 1)
	f.noError("Find", err)
	return found[0]
}

func testInboxPositions(f inboxFixture) {
	f.add(newMessage(sequence.Source, "no key", ""))
	f.wantFirst(store.OrderedMessage{})

	dead := f.addDeadLetter(orderedMessage("z", "body"), day)
	wantEqual(f.fixture, "OrderingKey", dead.OrderingKey, sequence.OrderingKey)
	tx := f.beginTx(f.pool, sql.LevelDefault)
	for _, eventID := range []string{"y", "x"} {
		f.noError("AddJoined", f.inbox.AddJoined(f.ctx, executor(tx), orderedMessage(eventID, "")))
	}
	f.noError("commit", tx.Commit())
	f.wantFirst(store.OrderedMessage{EventID: "z", IsDead: true})

	redelivery := f.add(orderedMessage("z", "another body"))
	for eventID, want := range map[string]int64{"z": 2, "y": 1, "x": 0} {
		count, err := f.inbox.CountHeldBack(f.ctx, f.e, f.summaryOf(eventID), 10)
		f.noError("CountHeldBack", err)
		wantEqual(f.fixture, "the number of messages after "+eventID, count, want)
	}
	f.noError("ClearPosition", f.inbox.ClearPosition(f.ctx, f.e, dead.MessageID))
	f.wantFirst(store.OrderedMessage{EventID: "z", IsActive: true})
	f.noError("Delete", f.inbox.Delete(f.ctx, f.e, redelivery.MessageID))
	f.wantFirst(store.OrderedMessage{EventID: "y", IsActive: true})

	f.wantMoved("y", 1)
	f.wantMoved("z", 0)
	f.add(orderedMessage("x", "another body"))
	f.add(orderedMessage("w", ""))
	head, err := f.inbox.Head(f.ctx, f.e, sequence, 3)
	f.noError("Head", err)
	wantEqual(f.fixture, "the first two events", head.First().EventID+head.Next().EventID, "xy")
}

func (f inboxFixture) wantMoved(eventID string, want int64) {
	f.Helper()
	moved, err := f.inbox.MoveLast(f.ctx, f.e, sequence, eventID)
	f.noError("MoveLast", err)
	wantEqual(f.fixture, "the number of moved messages", moved, want)
}

func testInboxAddDeadLetter(f inboxFixture) {
	pending := f.add(orderedMessage("pending", ""))
	for _, cause := range []string{"é'\\ cause", "later cause"} {
		for _, eventID := range []string{"pending", "dead"} {
			f.noError("AddDeadLetter", f.inbox.AddDeadLetter(f.ctx, f.e, newMessage(sequence.Source, eventID, ""), cause))
		}
	}
	wantEqual(f.fixture, "OrderingKey", f.mustBeDue(pending.MessageID).OrderingKey, sequence.OrderingKey)
	letter := f.summaryOf("dead")
	f.wantTime("RunAt", letter.RunAt, time.Time{})
	wantEqual(f.fixture, "LastError", letter.LastError, "é'\\ cause")
	wantEqual(f.fixture, "Expired", letter.Expired, false)
}

func testInboxHoldAndResume(f inboxFixture) {
	due := f.add(orderedMessage("event", ""))
	wantRunning := func(eventID string, want bool) {
		f.Helper()
		found, err := f.inbox.IsOtherRunning(f.ctx, f.e, sequence, eventID)
		f.noError("IsOtherRunning", err)
		wantEqual(f.fixture, "whether another event than "+eventID+" is running", found, want)
	}
	expired := due.ReadAt.Add(-time.Hour)
	until := due.ReadAt.Add(time.Hour)
	_, err := f.inbox.Reserve(f.ctx, f.e, due.MessageID, due.RunAt, expired)
	f.noError("Reserve", err)
	wantRunning("other", false)
	_, err = f.inbox.Reserve(f.ctx, f.e, due.MessageID, expired, until)
	f.noError("Reserve", err)
	wantRunning("other", true)
	wantRunning("event", false)
	f.wantFirst(store.OrderedMessage{EventID: "event", IsActive: true})
	f.wantMoved("event", 0)
	f.noError("ShortenHold", f.inbox.ShortenHold(f.ctx, f.e, due.Key, 0))
	f.noError("Resume", f.inbox.Resume(f.ctx, f.e, due.Key, time.Time{}))
	f.noError("EndBackoff", f.inbox.EndBackoff(f.ctx, f.e, due.Key))
	f.wantDue(f.due(10, sequence.Source))

	next := store.Schedule{RunAt: until.Add(time.Hour), Attempts: 1, SafeUntil: expired}
	for _, want := range []bool{true, false} {
		held, err := f.inbox.Hold(f.ctx, f.e, due.MessageID, until, next)
		f.noError("Hold", err)
		wantEqual(f.fixture, "whether Hold changed the row", held, want)
	}
	wantRunning("other", false)
	for _, limit := range []time.Duration{10 * time.Minute, day} {
		f.noError("ShortenHold", f.inbox.ShortenHold(f.ctx, f.e, due.Key, limit))
		wantEqual(f.fixture, "whether the hold is short", f.summaryOf("event").RunAt.Before(until), true)
	}
	f.wantFirst(store.OrderedMessage{EventID: "event", IsHeld: true})
	wantEqual(f.fixture, "Held", f.summaryOf("event").Held, true)

	f.noError("ForceSequence", f.inbox.ForceSequence(f.ctx, f.e, sequence))
	f.noError("Resume", f.inbox.Resume(f.ctx, f.e, due.Key, expired))
	f.wantFirst(store.OrderedMessage{EventID: "event", IsActive: true})
	resumed := f.mustBeDue(due.MessageID)
	wantEqual(f.fixture, "Attempts", resumed.Attempts, 1)
	f.wantTime("FailedAt", resumed.FailedAt, time.Time{})
	f.wantTime("SafeUntil", resumed.SafeUntil, time.Time{})
	f.wantTime("RunAt", resumed.RunAt, resumed.ReceivedAt)

	f.reschedule(resumed, store.Schedule{RunAt: until})
	f.noError("EndBackoff", f.inbox.EndBackoff(f.ctx, f.e, due.Key))
	failed := f.mustBeDue(due.MessageID)
	_, err = f.inbox.Hold(f.ctx, f.e, due.MessageID, failed.RunAt, next)
	f.noError("Hold", err)
	f.noError("Resume", f.inbox.Resume(f.ctx, f.e, due.Key, failed.RunAt))
	resumed = f.mustBeDue(due.MessageID)
	f.wantTime("RunAt", resumed.RunAt, failed.RunAt)
	f.wantTime("FailedAt", resumed.FailedAt, time.Time{})
}
