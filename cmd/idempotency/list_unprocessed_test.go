package main

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestListUnprocessedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedEveryState(t, dsn)
		runLookups(t, dsn, []lookupCase{
			{args: words("list", "--failed"), unwanted: words("evt_waiting", "second line"), want: words(
				"2026-01-05 03:04:05Z     25  shop    evt_dead     dead    Unsupported currency\n",
				"2026-01-04 03:04:05Z      2  shop    evt_failed   failed  no such customer\n",
				"evt_expired",
				"1 failure and 2 dead letters, by reason:\n  2  Unsupported currency\n  1  no such customer\n",
				"1 pending message", "--pending", "idempotency retry", "1 dead letter needs --force")},
			{args: words("list", "--failed", "-n", "1"), want: words("evt_dead", "  1  no such customer", "More events match"), unwanted: words("evt_failed")},
			{args: words("list", "--dead"), want: words("evt_dead", "evt_expired", "\n2 dead letters, by reason"), unwanted: words("evt_failed")},
			{args: words("list", "--dead", "--until", "2026-01-04"), want: words("evt_expired", "\n1 dead letter,"), unwanted: words("evt_dead")},
			{args: words("list", "--dead", "t_dead\n"), want: words("evt_dead", "\n1 dead letter,"), unwanted: words("evt_expired")},
			{args: words("list", "--error", "UNSUPPORTED"), want: words("evt_dead", "evt_expired"), unwanted: words("evt_failed", "pending")},
			{args: words("list", "--error", "customer"), want: words("evt_failed"), unwanted: words("evt_dead", "idempotency retry")},
			{args: words("list", "--error", "%"), want: words("No failed events match")},
			{args: words("list", "--error", "bank"), want: words("No failed events match", "1 pending message")},
			{args: words("list", "--pending"), unwanted: words("evt_dead", "evt_failed"), want: words(
				"2026-01-02 03:04:05Z         0  shop    evt_stalled  -\n", "running ", "evt_running", "3  shop    evt_waiting  bank is down", "Inbox.Run")},
			{args: words("list", "--pending", "--error", "bank"), want: words("evt_waiting"), unwanted: words("evt_stalled", "Inbox.Run")},
			{args: words("list", "--pending", "-n", "1"), want: words("evt_stalled", "More events match")},
			{args: words("list", "--pending", "--source", "Shop"), want: words(`Did you mean "shop"?`)},
			{args: words("list", "evt_dead"), want: words("Add --failed"), unwanted: words("--pending")},
			{args: words("list", "evt_waiting"), want: words("Add --pending"), unwanted: words("--failed")},
			{args: words("list", "--dead", "shop"), want: words("pass it as --source")},
			{args: words("list", "dead"), want: words("use --dead")},
			{args: words("list", "pending"), want: words("use --pending")},
			{args: words("list", "--failed", "dead-letters"), want: words("use --dead")},
			{args: words("list", "--dead", "--pending"), status: 1, want: words("cannot be combined")},
			{args: words("list", "--error", ""), status: 1, want: words("--error: the value is empty")},
		})

		// Scripts read these fields from every element.
		var listed []struct {
			Source  string  `json:"source"`
			EventID string  `json:"event_id"`
			State   string  `json:"state"`
			Failure failure `json:"failure"`
		}
		captureStreams(t, dsn, "list", "--failed", "--json", "-n", "2").decode(t, &listed)
		const want = "[{shop evt_dead dead_letter {25 2026-01-02 03:04:05 +0000 UTC 2026-01-05 03:04:05 +0000 UTC Unsupported currency}} " +
			"{shop evt_failed failed {2 2026-01-02 03:04:05 +0000 UTC 2026-01-04 03:04:05 +0000 UTC no such customer}}]"
		if got := fmt.Sprint(listed); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
		runSteps(t, dsn, []step{
			{"", "list --pending --json", 0, `"state": "pending"|"failure": null|"running": true|"reason": "bank is down"`},
			{"", "list --dead --json --source other", 0, "[]"},
			{"DROP TABLE idempotency_keys_failures", "list --failed", 2, "evt_dead|only dead letters were listed|idempotency_keys_failures is missing"},
			{"", "list --dead", 0, "evt_dead"},
		})
	})
}

func TestListWithoutAnInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		missing := words("the inbox table idempotency_keys_inbox does not exist", "migrate up --inbox")
		runLookups(t, testdb.Of(t).DSN(t), []lookupCase{
			{args: words("list", "--dead"), status: 2, want: missing},
			{args: words("list", "--pending", "--json"), status: 2, want: missing, unwanted: words("[]")},
			{args: words("list", "--dead", "--table", "other"), status: 2, want: words("keys table is missing"), unwanted: words("inbox")},
			{args: words("list", "--failed"), want: words("No failed events match"), unwanted: words("inbox")},
			{args: words("show", "evt_1"), status: 1, want: words("was not found"), unwanted: words("inbox")},
		})
	})
}

func TestListAdvisesOnceAboutUnstoredText(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		const released = "handler error (message not stored; add a Reason() string method to the error to store one)"
		testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "shop", EventID: "old", Last: longAgo, Reason: released}))
		_, _ = idempotency.Do(testsql.Open(t, dsn), "shop", "new", nil, func(*gorm.DB) error { return errors.New("secret") })
		for _, args := range [][]string{{"list", "--failed"}, {"show", "old"}} {
			got := captureStreams(t, dsn, args...)
			if strings.Count(got.stdout+got.stderr, "Config.StoreErrorText") != 1 || strings.Contains(got.stdout, "Reason()") {
				t.Errorf("%q: got %+v, want the advice once", args, got)
			}
		}
		runSteps(t, dsn, []step{{"", "list --failed --json", 0, released}})
	})
}

func TestListOfMessagesFitsTheTerminal(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		var messages []seedMessage
		for n := range maxListedGroups + 2 {
			m := seedMessage{source: "github", id: fmt.Sprint(deliveryGUID, " ", n), attempts: 25, failedAt: longAgo, body: "dead"}
			m.err = fmt.Sprint("error ", n, seedHostileText, strings.Repeat(" 注文", 500))
			if n == 0 {
				m.err = strings.Repeat("x", 4000)
			}
			messages = append(messages, m)
			m.body = "pending"
			m.nextAttempt = longAgo
			messages = append(messages, m)
		}
		seedInbox(t, dsn, messages...)
		for _, c := range []lookupCase{
			{args: words("--failed"), want: words(deliveryGUID, "12 dead letters", "  2  with other errors")},
			{args: words("--failed", "--error", "xxx"), want: words("1 dead letter", "xxx")},
			{args: words("--pending"), want: words(deliveryGUID)},
		} {
			l := &listCommand{columns: 80}
			c.checkOutput(t, captureAt80Columns(t, dsn, l.command(), c.args...))
		}
	})
}

func TestArgumentsAsPeopleTypeThem(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const guid = "72d3162e-cc78-11e3-81ab-4c9367dc0958"
		i := newIncident(t)
		i.deliver("github", "bug", guid+" 4711")
		i.run(
			lookupCase{args: words("list", "--dead"), want: words(guid), unwanted: words("4711", "warning")},
			lookupCase{args: words("list", "--dead", "--json"), want: words(guid + " 4711")},
			lookupCase{args: words("list", "--dead", "--source", "shop", "--source", "github"), status: exitFailed, want: words("only one value")},
			lookupCase{args: words("list", "--dead", "--since", "2h", "ago"), want: words(`"ago" was searched for as an event ID`)},
			lookupCase{args: words("show", "github", guid, "4711"), status: exitFailed, want: words("state     dead letter")},
			lookupCase{args: words("retry", "--source", "shop", "github", guid, "-y"), status: exitFailed, want: words("the source is given twice")},
			lookupCase{args: words("retry", "github", guid, "4711", "-y"), want: words("Retried 1 dead letter.")},
		)
	})
}
