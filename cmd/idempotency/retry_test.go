package main

import (
	"bytes"
	"context"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestRetryOfASelection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "a", "b")
		i.deliver("stripe", "later", "waiting")
		i.addFailure("shop", "direct", "timeout")
		i.run(
			lookupCase{args: words("retry", "--all", "--rate", "-1"), status: exitFailed, want: words("--rate must not be negative")},
			lookupCase{args: words("retry", "--all", "--yes", "--rate", "0"), unwanted: words("spread"), want: words(
				"Found 2 dead letters and 1 waiting message:\n  2  shop: bug\n  1  stripe: later\n",
				"also matches 1 failure", "no payload is stored", "send the event again",
				"Retried 2 dead letters and 1 waiting message.", "The application's workers process")},
			lookupCase{args: words("retry", "--all", "--yes"), status: exitFailed, want: words("matches only 1 failure", "send the event again")},
		)
		i.fixAndAssertEffects("a", "b", "waiting")
		i.assertState(incidentState{failures: 1})
	})
}

func TestRetryOfOneEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("github", "bug", "guid 4711", "guid2 4711")
		i.deliver("shop", "bug", "evt_1", "evt_10")
		i.deliver("shop", "later", "waiting")
		i.addFailure("shop", "direct", "timeout")
		i.run(
			lookupCase{args: words("retry", "guid", "-y"), want: words(`is stored as`, "guid 4711", "Retried 1 dead letter.")},
			lookupCase{args: words("forget", "shop", "evt_1", "-y"), status: exitFailed, want: words("is a dead letter", "idempotency retry")},
			lookupCase{args: words("redeliver", "shop", "evt_1", "-y"), want: words("Retried 1 dead letter.")},
			lookupCase{args: words("retry", "waiting", "-y"), want: words("Retried 1 waiting message.")},
			lookupCase{args: words("retry", "evt_1", "-y"), status: exitFailed, want: words("it is pending", "Inbox.Run")},
			lookupCase{args: words("retry", "direct", "-y"), status: exitFailed, want: words("no payload is stored", "send the event again")},
		)
		i.fixAndAssertEffects("guid 4711", "evt_1", "waiting")
		i.run(lookupCase{args: words("retry", "guid", "-y"), status: exitFailed, want: words("has already been processed", "idempotency forget")})
		i.assertState(incidentState{dead: 2, failures: 1})

		i.deliver("shop", "another payload", "evt_1")
		i.run(lookupCase{args: words("retry", "evt_1", "-y"), want: words("its handler will not run", "Retried 1 dead letter.")})
		i.fixAndAssertEffects("guid 4711", "evt_1", "waiting")
	})
}

func TestRetryLeavesARunningMessageAlone(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "later", "evt_1")
		i.exec("UPDATE idempotency_keys_inbox SET running = true")
		i.run(
			lookupCase{args: words("retry", "evt_1", "-y"), status: exitFailed, want: words("a worker has started an attempt")},
			lookupCase{args: words("retry", "--all", "-y"), status: exitFailed, want: words("there are no dead letters or waiting messages")},
		)
		i.fixAndAssertEffects()
	})
}

// Every name that a user may try explains how to get an event resent, and none suggests the test tool.
func TestRetryWithoutAnInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "shop", EventID: "evt_1", Last: longAgo, Reason: "timeout"}))
		const noInbox = "the inbox table idempotency_keys_inbox does not exist"
		cases := []lookupCase{
			{args: words("retry", "--all", "-y"), status: exitFailed, want: words(noInbox, "matches 1 failure", "send the event again")},
			{args: words("retry", "--since", "1h", "-y"), status: exitFailed, want: words(noInbox, "send the event again")},
			{args: words("retry", "evt_2", "-y"), status: exitFailed, want: words("was not found")},
		}
		for _, name := range words("retry", "redeliver", "replay", "reprocess", "resend") {
			cases = append(cases, lookupCase{
				args:     words(name, "shop", "evt_1"),
				status:   exitFailed,
				want:     words("no payload is stored", "send the event again"),
				unwanted: words("idempotency deliver"),
			})
		}
		runLookups(t, dsn, cases)
	})
}

func TestRetryOfAnExpiredKeyNeedsForce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "old", "recent")
		i.backdate("safe_until", "old")
		skipped := words("skipped 1 message", "may have expired", "--force")
		i.run(
			lookupCase{args: words("retry", "old", "-y"), status: exitFailed, want: skipped, unwanted: words("Retried")},
			lookupCase{args: words("retry", "--all", "--dry-run"), status: exitFailed, want: append(words("would retry 1 message."), skipped...)},
			lookupCase{args: words("retry", "--all"), status: exitFailed, want: words("This retries 1 message, and skips 1", "--yes")},
			lookupCase{args: words("retry", "--all", "-y", "--json"), status: exitFailed, want: append(words(
				`"failed": true`, `"matched"`, `"dead_letters": 2`, `"retried"`, `"dead_letters": 1`, `"skipped_expired": 1`), skipped...)},
		)
		i.fixAndAssertEffects("recent")

		i.run(lookupCase{args: words("retry", "old", "-y", "--force"), want: words("--force includes 1 message", "Retried 1 dead letter.")})
		i.fixAndAssertEffects("recent", "old")
	})
}

func TestLargeRetryIsSpreadOut(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.addDeadLetters(201)
		began := time.Now()
		i.run(
			lookupCase{args: words("retry", "--all", "--dry-run"), want: words("spread over 2s, at 100 messages per second")},
			lookupCase{args: words("retry", "--all", "-y", "--rate", "10"), want: words("Retried 201 dead letters.", "spread over 20s")},
		)
		if i.count("idempotency_keys_inbox WHERE run_at > "+i.timeLiteral(began.Add(19*time.Second))) == 0 {
			t.Error("no message is scheduled for the end of the 20 seconds")
		}
	})
}

// runWorkers runs the fixed handler in the background, until stop is called.
func (i *incident) runWorkers() (stop func()) {
	i.fixed.Store(true)
	ctx, cancel := context.WithCancel(i.t.Context())
	var workers sync.WaitGroup
	workers.Go(func() { _ = i.inbox.Run(ctx) })
	return func() {
		cancel()
		workers.Wait()
	}
}

var retriedDeadLetters = regexp.MustCompile(`Retried (\d+) dead letter`)

// Both operators have counted the same dead letters before either confirms.
func TestTwoOperatorsRetryEachEventOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const total = 30
		i := newIncident(t)
		i.addDeadLetters(total)
		stop := i.runWorkers()
		var counted, operators sync.WaitGroup
		var outputs [2]string
		counted.Add(len(outputs))
		for n := range outputs {
			operators.Go(func() {
				arrive := sync.OnceFunc(counted.Done)
				defer arrive()
				var err error
				outputs[n], err = i.runAndReply("retry --all --rate 0", func() string {
					arrive()
					counted.Wait()
					return "y"
				})
				if err != nil {
					t.Errorf("%v\n%s", err, outputs[n])
				}
			})
		}
		operators.Wait()
		stop()

		both := outputs[0] + outputs[1]
		retried := 0
		for _, match := range retriedDeadLetters.FindAllStringSubmatch(both, -1) {
			count, _ := strconv.Atoi(match[1])
			retried += count
		}
		if retried != total || !strings.Contains(both, "changed after the count") {
			t.Errorf("the operators have retried %d dead letters, want %d and a note about the others\n%s", retried, total, both)
		}
		i.fixAndAssertEffects(incidentIDs(total)...)
		i.assertState(incidentState{})
	})
}

// The provider redelivers one event before the confirmation, and the others during the retry: half of them to the inbox,
// and half to a handler outside it.
func TestRetryRacingWithRedeliveriesProcessesEachEventOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		ids := incidentIDs(20)
		i := newIncident(t)
		i.addDeadLetters(len(ids))
		stop := i.runWorkers()
		var provider sync.WaitGroup
		out, err := i.runAndReply("retry --all --rate 0", func() string {
			i.add("shop", "bug", ids[0])
			provider.Go(func() { i.redeliver(ids[1:]) })
			return "y"
		})
		provider.Wait()
		stop()
		if err != nil || !strings.Contains(out, "changed after the count") {
			t.Errorf("got error %v, want none and a note about the redelivered events\n%s", err, out)
		}
		i.fixAndAssertEffects(ids...)
	})
}

func (i *incident) redeliver(ids []string) {
	for n, id := range ids {
		message := inbox.Message{Source: "shop", ID: id, Body: []byte("bug")}
		var err error
		if n%2 == 0 {
			err = i.inbox.Add(i.db, message)
		} else {
			_, err = idempotency.Do(i.db, message.Source, id, message.Body, func(tx *gorm.DB) error { return i.handle(tx, message) })
		}
		if idempotency.Decide(err) == idempotency.DeadLetter {
			i.t.Error(err)
		}
	}
}

func TestRetryHelpDoesNotSuggestTheTestTool(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	status := run(t.Context(), words("redeliver", "--help"), &out, &out)
	if status != 0 || !strings.Contains(out.String(), "send the event again") || regexp.MustCompile(`\bdeliver\b`).Match(out.Bytes()) {
		t.Errorf("got status %d, want 0 and help that does not suggest deliver\n%s", status, &out)
	}
}

func TestRetryOfAKilledWorkersMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.add("shop", "bug", "reserved", "other", "overdue")
		i.exec("UPDATE idempotency_keys_inbox SET running = true, attempts = 1, run_at = " + i.timeLiteral(time.Now().Add(time.Hour)))
		i.backdate("run_at", "overdue")
		i.run(
			lookupCase{args: words("show", "overdue"), status: exitFailed, want: words("waiting for a worker")},
			lookupCase{args: words("show", "overdue", "--json"), want: words(`"running": false`)},
			lookupCase{args: words("retry", "overdue", "-y"), status: exitFailed, want: words("waiting for a worker")},
			lookupCase{args: words("retry", "reserved", "-y"), status: exitFailed, want: words("end its reservation with --force")},
			lookupCase{args: words("retry", "--all", "--force", "-y"), status: exitFailed, want: words("there are no dead letters or waiting messages")},
			lookupCase{args: words("retry", "--source", "shop", "reserved", "--force", "-y"), want: words("made twice", "Retried 1 running message.")},
		)
		i.fixAndAssertEffects("reserved", "overdue")
	})
}

func TestOutageIsNoticedAsOneCauseAndRecovered(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		ids := incidentIDs(3)
		for n, id := range ids {
			i.deliver("shop", "later: order "+strconv.Itoa(n)+": refused", id)
		}
		i.add("shop", "later", "new")
		i.backdate("received_at", "new") // Only the age of a message that has failed counts.
		runSteps(t, i.dsn, []step{{sql: durableCommits(t), args: "doctor", want: "Findings: 0"}})

		i.backdate("received_at", ids[0])
		runSteps(t, i.dsn, []step{
			{args: "doctor", status: exitFindings, want: "WARNING  failing-messages|are failing: 3."},
			{args: "stats", want: "RETRYING|         3     0       -  \"shop\"|idempotency list --pending"},
			{args: "list --pending -n 1", want: "4 pending messages, by reason:\n  3  later: order <id>: refused\n  1  (no failed attempt)\n"},
			{args: "retry --source shop --all --rate 0 -y", want: "Retried 3 waiting messages."},
		})
		i.fixAndAssertEffects(append(ids, "new")...)
		runSteps(t, i.dsn, []step{{args: "doctor", want: "Findings: 0"}})
	})
}
