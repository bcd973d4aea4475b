package gormtest

import (
	"context"
	"errors"
	"fmt"
	"runtime/pprof"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
)

// trial is code under test, with all that is needed to look at what it does: a recorder of what it sends, and a journal
// of what changes in the database.
type trial struct {
	*Recorder

	subject Deliver
	changed bool // a row, by whatever event

	busy, notes, empty string   // statements: whether the journal may still grow; what it has; what empties it, unless notes does
	drop               []string // statements that remove it, the last one first
}

func newTrial(t testing.TB, db *gorm.DB, subject Deliver, opts []Option) *trial {
	t.Helper()
	tr := &trial{Recorder: newRecorder(t, db, opts), subject: subject}
	ctx, cancel := setupContext()
	defer cancel()
	if err := tr.openJournal(tr, db.Session(&gorm.Session{NewDB: true, Context: ctx})); err != nil {
		tr.close()
		t.Fatalf("gormtest: %v", err)
	}
	return tr
}

// close leaves nothing behind: no trigger, and no session with which what still runs could do harm.
func (tr *trial) close() {
	tr.t.Helper()
	_ = tr.pool.Close()
	ctx, cancel := setupContext()
	defer cancel()
	for _, statement := range slices.Backward(tr.drop) {
		if _, err := tr.theirs.ExecContext(ctx, statement); err != nil {
			tr.t.Errorf("gormtest: %s: %v", statement, err)
			return
		}
	}
}

// fault is what no delivery may do: the trial is over.
type fault string

func (f fault) Error() string { return string(f) }

// deliver makes one delivery, in a goroutine of its own, since it may leave that or never come back.
func (tr *trial) deliver(db *gorm.DB, event int) (answer string, err error) {
	ctx, cancel := context.WithCancel(tr.t.Context())
	defer cancel()
	type reply struct {
		answer string
		err    error
	}
	ended := make(chan reply, 1)
	go pprof.Do(ctx, pprof.Labels("gormtest", tr.name), func(ctx context.Context) {
		r := reply{err: fault("it left its goroutine, by t.FailNow or runtime.Goexit: return an error")}
		defer func() {
			if reason := recover(); reason != nil {
				r.err = fault(fmt.Sprintf("it panicked at %s: %v", caller(), reason))
			}
			ended <- r
		}()
		value, err := tr.subject(ctx, db.WithContext(ctx), event)
		if err == nil {
			r.answer, err = tr.answerOf(value)
		}
		r.err = err
	})
	select {
	case r := <-ended:
		return r.answer, r.err
	case <-time.After(tr.timeout):
	}
	hangs := fault(fmt.Sprintf("it had not returned after %v, and was at %s", tr.timeout, strings.Join(running(tr.name), ", ")))
	cancel()
	select { // code that respects its context ends before the test does
	case <-ended:
	case <-time.After(2 * time.Second):
	}
	return "", hangs
}

// isFault reports whether a delivery did what none may do. Other errors are refusals, after which a sender comes back.
func isFault(err error) bool {
	var found fault
	return errors.As(err, &found)
}

// mustDeliver is for a delivery that has to succeed.
func (tr *trial) mustDeliver(event int, what string) (answer string) {
	tr.t.Helper()
	answer, err := tr.deliver(tr.db, event)
	if err != nil {
		tr.t.Fatalf("gormtest: event %d, %s, failed: %v", event, what, err)
	}
	return answer
}

// first delivers an event that is new, and returns what it does.
func (tr *trial) first(event int) (answer string, done effect) {
	tr.t.Helper()
	answer = tr.mustDeliver(event, "delivered for the first time")
	done = tr.effect()
	if len(done.keys()) == 0 {
		tr.t.Fatalf("gormtest: event %d was answered, and claimed no key: give each tool a new database, call idempotency.Do, return its error, "+
			"and take source and id from the event; the answer was %s%s", event, shorten(answer), tr.describe(done))
	}
	if !slices.ContainsFunc(tr.Statements(), tr.claims) {
		tr.t.Fatalf("gormtest: event %d went past the handle that the Deliver was given: build the code under test on that handle", event)
	}
	return answer, done
}

// requireChange is called once several events have been delivered. An answer that is stored counts as a change, but for
// a refusal.
func (tr *trial) requireChange(answer string) {
	tr.t.Helper()
	if tr.changed || tr.rowless {
		return
	}
	ctx, cancel := setupContext()
	defer cancel()
	var answered bool
	err := tr.theirs.QueryRowContext(ctx, "SELECT EXISTS (SELECT 1 FROM "+tr.keys+" WHERE response_status < 400 AND response_raw IS NOT NULL)").Scan(&answered)
	if err != nil {
		tr.t.Fatalf("gormtest: look for answers: %v", err)
	}
	if !answered {
		tr.t.Fatalf("gormtest: no event has changed a row: look for a wrong type of event, a wrong path, or data that is missing; the answer was %s; "+
			"if that is meant, use WithoutRows", shorten(answer))
	}
}

// again delivers an event that has taken effect already: nothing may change, and the answer is the one that was given.
func (tr *trial) again(event int, given string) {
	tr.t.Helper()
	answer := tr.mustDeliver(event, "delivered again")
	if done := tr.effect(); len(done) > 0 {
		tr.t.Fatalf("gormtest: event %d, delivered again, changed the database again: write inside the handler, and take source and id from what is "+
			"the same in each delivery; a table that is meant to change at each delivery is for WithExempt%s", event, tr.describe(done))
	}
	tr.requireSame(event, given, answer)
}

func (tr *trial) requireSame(event int, given, answer string) {
	tr.t.Helper()
	if given != answer {
		tr.t.Fatalf("gormtest: event %d was answered differently when it was delivered again: %s: answer with what the handler stored by "+
			"Respond or DoValue; a header that is meant to differ is for WithExempt", event, difference(given, answer))
	}
}
