package main

import (
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// confirmAfter runs a command line, and confirms it once meanwhile has returned.
func (i *incident) confirmAfter(args string, meanwhile func()) (string, error) {
	return i.runAndReply(args, func() string {
		meanwhile()
		return "y"
	})
}

func requireRejectedConfirmation(t *testing.T, out string, err error) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), "nothing was") {
		t.Fatalf("got error %v, want one that reports that nothing was changed\n%s", err, out)
	}
}

func TestLateConfirmationDoesNotRollBackAnotherMigration(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		runSteps(t, dsn, []step{{args: "migrate up --inbox"}})
		i := &incident{t: t, dsn: dsn, db: testsql.Open(t, dsn)}
		i.exec(keys(t, "shop", 0))
		for _, c := range []struct{ line, survivor string }{
			{line: "migrate down --inbox", survivor: "idempotency_keys_failures"},
			{line: "migrate down", survivor: "idempotency_keys"},
		} {
			out, err := i.confirmAfter(c.line, func() {
				runSteps(t, dsn, []step{{args: c.line + " --yes"}})
			})
			requireRejectedConfirmation(t, out, err)
			i.count(c.survivor) // This fails if the table was dropped.
		}

		out, err := i.confirmAfter("migrate down", func() {})
		if err != nil || !strings.Contains(out, "Dropped idempotency_keys with every key") {
			t.Errorf("got error %v, want the rollback that was confirmed\n%s", err, out)
		}
	})
}

func TestLateConfirmationDoesNotForgetANewKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.fixed.Store(true)
		forget := func() { runSteps(t, i.dsn, []step{{args: "forget shop evt_1 --yes"}}) }
		i.deliver("shop", "good", "evt_1")

		out, err := i.confirmAfter("forget shop evt_1", func() {
			forget()
			i.deliver("shop", "good", "evt_1")
		})
		requireRejectedConfirmation(t, out, err)
		if got := i.count("idempotency_keys"); got != 1 {
			t.Fatalf("got %d keys, want the new one", got)
		}

		out, err = i.confirmAfter("forget shop evt_1", forget)
		requireRejectedConfirmation(t, out, err)
	})
}

// A failure is recorded in the background, so it can appear after the count with a time from before it.
func TestLateConfirmationDoesNotDiscardMoreThanWasCounted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.addFailure("shop", "counted", "timeout")
		out, err := i.confirmAfter("discard --all", func() {
			i.exec(testsql.InsertFailures(t, testsql.Failure{Source: "shop", EventID: "unseen", Last: time.Now().Add(-time.Hour)}))
		})
		requireRejectedConfirmation(t, out, err)
		i.assertState(incidentState{failures: 2})
	})
}

func TestLateConfirmationDoesNotChangeMoreDeadLettersThanWereCounted(t *testing.T) {
	t.Parallel()
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.deliver("shop", "bug", "counted")
		out, err := i.confirmAfter(command+" --all", func() {
			i.deliver("shop", "bug", "restored")
			i.backdate("failed_at", "restored")
		})
		requireRejectedConfirmation(i.t, out, err)
		i.assertState(incidentState{dead: 2})
	})
}

func TestLateConfirmationDoesNotCancelMessagesThatWereRetriedMeanwhile(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		// confirmCancel makes the dead letters fail again between the question and its confirmation. They are then due first.
		confirmCancel := func(i *incident, want string) {
			out, err := i.confirmAfter("cancel --all", func() {
				i.exec("UPDATE idempotency_keys_inbox SET run_at = " + i.timeLiteral(time.Now().Add(time.Minute)) + " WHERE run_at IS NULL")
			})
			if err == nil || !strings.Contains(err.Error(), "still pending: 3 messages") || !strings.Contains(out, want) {
				t.Errorf("got error %v, want %q and 3 pending messages\n%s", err, want, out)
			}
		}

		i := newIncident(t)
		i.deliver("shop", "bug", incidentIDs(3)...)
		i.deliver("shop", "later", "counted")
		confirmCancel(i, "Cancelled 1 message.")
		if i.count("idempotency_keys_inbox WHERE run_at IS NULL AND event_id = 'counted'") != 1 {
			t.Error("the counted message is still pending")
		}

		// These dead letters were received between the counted messages, so only their number gives them away.
		i = newIncident(t)
		i.deliver("shop", "later", "first")
		i.deliver("shop", "bug", incidentIDs(3)...)
		i.deliver("shop", "later", "last")
		confirmCancel(i, "Cancelled 2 messages.")
	})
}
