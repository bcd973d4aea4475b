package inbox_test

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// These are parts of the statements that hold a message, and resume one.
const (
	holdStatement   = "failed_at = NULL"
	resumeStatement = "held_until = NULL"
)

// requireHeldBriefly checks which held messages return by themselves within the default Timeout.
func (a *app) requireHeldBriefly(want ...string) {
	a.t.Helper()
	var got []string
	isBrief := "run_at = held_until AND run_at <= " + a.fromNow(time.Minute)
	requireNoError(a.t, a.db.Table("idempotency_keys_inbox").Where(isBrief).Order("event_id").Pluck("event_id", &got).Error)
	requireEqual(a.t, "the messages with a short hold", strings.Join(got, " "), strings.Join(want, " "))
}

// newAppWithOldBacklog returns an app whose dead letter "z" has held "y" and "x" back for a day.
func newAppWithOldBacklog(t *testing.T) (*app, *script) {
	t.Helper()
	a := newApp(t, setup{})
	s := a.handleWithScript(map[string]error{"z": errRejected})
	a.addOrdered("key", "z")
	a.runOnce()
	a.addOrdered("key", "y", "x")
	a.setPast("received_at", day)
	a.runOnce()
	a.requireHeldBriefly()
	return a, s
}

func TestOnlyTheNextMessageReturnsEarly(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, failure := range []error{errRejected, errHandler} {
			a := newApp(t, setup{})
			a.handleWithScript(map[string]error{"z": failure})
			a.addOrdered("key", "z", "y", "x", "w", "v", "u", "t")
			inHalfAnHour := a.fromNow(29 * time.Minute)
			a.runOnce()
			a.requireHeldBriefly("y")
			requireEqual(t, "long holds", a.count("idempotency_keys_inbox WHERE held_until > "+inHalfAnHour), 5)
		}
	})
}

func TestDuplicateIsDeletedBeforeALongHold(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		s := a.handleWithScript(map[string]error{"z": errRejected})
		a.addOrdered("key", "processed", "z", "y")
		a.runOnce()
		a.addOrdered("key", "processed")
		a.runOnce()

		a.exec("DELETE FROM idempotency_keys")
		s.failing.Clear()
		a.retry(inbox.Filter{}, 1)
		a.runOnce()
		requireList(t, "the messages", &s.done, "processed", "z", "y")
	})
}

// A second payload recovers the dead letter, so that the next event is in the third row.
func TestKeyContinuesSoonAfterAKillBetweenTwoMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		becomeWorker(t, func(tx *gorm.DB, m inbox.Message) error {
			return errors.Join(storeMessage(tx, m), idempotency.AfterCommit(tx, func(context.Context) { os.Exit(crashStatus) }))
		})
		a, _ := newAppWithOldBacklog(t)
		requireNoError(t, a.Add(a.db, inbox.Message{Source: jobs, ID: "z", OrderingKey: "key", Body: []byte("corrected")}))
		a.crashWorker()
		a.requireOrders("z")
		a.requireHeldBriefly("y")
	})
}

// The first message starts after another worker has chosen a long hold for the next, and before it has written that.
func TestHoldThatRacesWithTheFirstMessageIsShortened(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, _ := newAppWithOldBacklog(t)
		a.exec("UPDATE idempotency_keys_inbox SET run_at = received_at WHERE event_id = 'y'")
		holding := newGate(t)
		holder, statements := a.recording(inbox.Config{})
		statements.beforeExec = func(query string) error {
			if strings.Contains(query, holdStatement) {
				holding.pass()
			}
			return nil
		}
		holder.Handle(jobs, storeMessage)
		held := inBackground(func() error { return holder.RunOnce(t.Context()) })
		receive(t, holding.arrived)
		a.exec("UPDATE idempotency_keys_inbox SET running = TRUE, run_at = " + a.fromNow(time.Hour) + " WHERE event_id = 'z'")
		holding.open()
		requireNoError(t, receive(t, held))
		a.requireHeldBriefly("y")
	}, testdb.RowLocks)
}

func TestInterruptedDiscardResumesTheKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, s := newAppWithOldBacklog(t)
		ctx, interrupt := context.WithCancel(t.Context())
		defer interrupt()
		operator, statements := a.recording(inbox.Config{})
		statements.beforeExec = func(query string) error {
			if strings.Contains(query, resumeStatement) {
				interrupt()
			}
			return nil
		}
		_, err := operator.Discard(ctx, inbox.Filter{})
		requireNoError(t, err)
		requireError(t, ctx.Err(), context.Canceled)
		a.runOnce()
		requireList(t, "the messages", &s.done, "y", "x")
	})
}

func TestKeyContinuesSoonIfADiscardCannotResumeIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a, _ := newAppWithOldBacklog(t)
		_, err := a.Cancel(t.Context(), inbox.Filter{ID: "y"})
		requireNoError(t, err)
		errLost := errors.New("the connection was lost")
		operator, statements := a.recording(inbox.Config{})
		statements.beforeExec = func(query string) error {
			if strings.Contains(query, resumeStatement) {
				return errLost
			}
			return nil
		}
		_, err = operator.Discard(t.Context(), inbox.Filter{})
		requireError(t, err, errLost)
		a.requireCounts(1, 0)
		a.requireHeldBriefly("x")
	})
}

func TestHeldAndWaitingMessagesAreCancelledTogether(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{inbox: inbox.Config{Backoff: constantBackoff(10 * time.Minute)}})
		a.handleWithScript(map[string]error{"z": errHandler})
		a.addOrdered("key", "z", "y", "x")
		a.runOnce()
		batches := 0
		operator, statements := a.recording(inbox.Config{})
		statements.beforeExec = func(query string) error {
			batches += strings.Count(query, "SET run_at = NULL")
			return nil
		}
		_, err := operator.Cancel(t.Context(), inbox.Filter{Source: jobs})
		requireNoError(t, err)
		a.requireCounts(0, 3)
		requireEqual(t, "batches", batches, 1)
	})
}
