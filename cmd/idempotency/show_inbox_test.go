package main

import (
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/internal/triage"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestShowPrintsTheSameFieldsForEveryState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedEveryState(t, dsn)
		type expectation struct {
			id     string
			state  triage.State
			stdout string
			stderr string
		}
		cases := []expectation{
			{"evt_processed", stateProcessed, "state     processed\n|claimed   2026-01-02T03:04:05Z", ""},
			{"evt_failed", triage.Failed, "state     failed\n|attempts  2\n|error     no such customer\n|only by redelivery",
				"send the event again|idempotency discard shop evt_failed\n|has not been processed"},
			{"evt_dead", triage.Dead, "state     dead letter\nreceived  2026-01-02T03:04:05Z|attempts  25\nfailed    2026-01-05T03:04:05Z|" +
				"error     Unsupported currency\n          second line\nretry     none scheduled\n",
				"idempotency show --payload shop evt_dead\n|idempotency retry shop evt_dead\n|idempotency discard shop evt_dead\n"},
			{"evt_expired", triage.Dead, "needs --force", "idempotency retry --force shop evt_expired\n"},
			{"evt_waiting", triage.Pending, "state     pending\n|attempts  3\n|bank is down|retry     at 2|from now", "idempotency retry shop evt_waiting\n"},
			{"evt_running", triage.Pending, "error     -\nretry     an attempt is running", "is pending"},
			{"evt_stalled", triage.Pending, "attempts  0\n|waiting for a worker since 2026-01-02", "Inbox.Run"},
		}
		if !testdb.Of(t).Has(testdb.SQLite) { // SQLite cannot report an event in flight.
			testsql.HoldKey(t, dsn, "shop", "evt_held")
			testsql.HoldKey(t, dsn, "shop", "evt_attempt")
			seedInbox(t, dsn, seedMessage{source: "shop", id: "evt_attempt", attempts: 2, running: true, nextAttempt: time.Now().Add(time.Hour)})
			cases = append(cases, expectation{"evt_attempt", stateInFlight, "attempts  2\n|an attempt is running", "is in flight"})
			cases = append(cases, expectation{"evt_held", stateInFlight, "state     in flight: its key is held by", "is in flight"})
		}
		wantNames := strings.Fields("event state received attempts failed error retry claimed expires digest response")
		fieldName := regexp.MustCompile(`(?m)^\S+`)
		for _, c := range cases {
			got := captureStreams(t, dsn, "show", c.id)
			if names := fieldName.FindAllString(got.stdout, -1); !slices.Equal(names, wantNames) {
				t.Errorf("%s: got the fields %q, want %q", c.id, names, wantNames)
			}
			if (got.status == 0) != (c.state == stateProcessed) || got.status > exitFailed {
				t.Errorf("%s: got status %d, want 0 if it is processed and otherwise 1", c.id, got.status)
			}
			lookupCase{args: words(c.id), want: strings.Split(c.stdout, "|")}.checkOutput(t, got.stdout)
			lookupCase{args: words(c.id), want: strings.Split(c.stderr, "|")}.checkOutput(t, got.stderr)
			if c.state == triage.Pending && strings.Contains(got.stderr, "idempotency discard") {
				t.Errorf("%s: discard is suggested for a pending message", c.id)
			}

			var d struct {
				State     triage.State `json:"state"`
				ClaimedAt *time.Time   `json:"claimed_at"`
			}
			captureStreams(t, dsn, "show", "shop", c.id, "--json").decode(t, &d)
			if d.State != c.state || (d.ClaimedAt != nil) != (c.state == stateProcessed) {
				t.Errorf("%s: got %+v, want the state %s, and a claim only if it is processed", c.id, d, c.state)
			}
		}
		runSteps(t, dsn, []step{
			{"", "show evt_dead --json", 0, `"times": 25|"reason": "Unsupported currency"|"last_error": "Unsupported currency\nsecond line"|` +
				`"next_attempt_at": null|"needs_force": false|"payload": null`},
			{"", "show evt_expired --json", 0, `"needs_force": true`},
			{"", "show evt_stalled --json", 0, `"failure": null|"last_error": null|"next_attempt_at": "2026-01-02T03:04:05Z"`},
			{"", "show evt_processed --json", 0, `"messages": []`},
			{"", "show evt_dead --body " + writePayload(t, "{}"), 1, "dead letter|--body was not compared"},
			{"", "forget shop evt_dead --yes", 1, "there is no key to delete|it is a dead letter"},
		})
	})
}

// A provider reuses an ID with a different payload. The workers store the key, and make a dead letter of the second one.
func TestShowProcessedEventWithADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedInbox(t, dsn)
		db := testsql.Open(t, dsn)
		in, err := inbox.New(db, inbox.Config{})
		if err != nil {
			t.Fatal(err)
		}
		sender := webhook.GitHub("secret")
		sender.Verify = func(http.Header, []byte) error { return nil }
		endpoint := in.Webhook(sender, func(*gorm.DB, webhook.Event) error { return nil })
		for _, body := range []string{`{"n":1}`, `{"n":2}`} {
			receiver{t: t, db: db}.post(func(http.Handler) http.Handler { return endpoint }, "/hooks?shop=1", body,
				"X-GitHub-Delivery", deliveryGUID, "X-GitHub-Hook-ID", "4711", "X-GitHub-Event", "push")
			_ = in.RunOnce(t.Context()) // The commands below check the result.
		}
		runLookups(t, dsn, []lookupCase{
			{args: words("show", deliveryGUID), unwanted: words("idempotency retry"),
				want: words("state     processed", "also      a dead letter", "attempts  1", "idempotency discard github '"+deliveryGUID+" 4711'")},
			{args: words("show", deliveryGUID, "--json", "--payload"),
				want: words(`"state": "processed"`, `"state": "dead_letter"`, "/hooks?shop=1", `"provider_id": "`+deliveryGUID, `"push"`, `"n": 2`)},
		})
	})
}

func TestShowFindsMessageByProviderID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		dead := func(source, id string) seedMessage {
			return seedMessage{source: source, id: id, attempts: 1, failedAt: longAgo, err: "bug", body: "body of " + id}
		}
		seedInbox(t, dsn, dead("github", deliveryGUID+" 4711"), dead("github", "twice 1"), dead("github", "twice 2"),
			dead("shopify", "orders/paid 98880550"), dead("shop", "order 12"), dead("shop", "shared"), dead("bank", "shared"))
		found := words(`"`+deliveryGUID+` 4711" of source "github"`, "dead letter", "is stored as")
		runLookups(t, dsn, []lookupCase{
			{args: words("show", deliveryGUID), status: 1, want: found},
			{args: words("show", "github", " "+deliveryGUID+"\n"), status: 1, want: found},
			{args: words("show", deliveryGUID, "--json"), status: 1, want: words(`"state": "dead_letter"`)},
			{args: words("show", deliveryGUID, "--payload"), want: words("body of " + deliveryGUID)},
			{args: words("show", "98880550"), status: 1, want: words(`"orders/paid 98880550"`, "dead letter")},
			{args: words("show", "twice"), status: 1, want: words("show github 'twice 1'", "several events"), unwanted: words("attempts")},
			{args: words("show", "twice", "--payload"), status: 1, want: words("show --payload github 'twice 1'"), unwanted: words("body of")},
			{args: words("show", "shared"), want: words("dead letter", "dead letter", "Several sources")},
			{args: words("show", "shared", "--payload"), status: 1, want: words("show --payload bank shared"), unwanted: words("body of")},
			{args: words("show", "shop", "order"), status: 1, want: words("show shop 'order 12'", "was not found"), unwanted: words("attempts")},
			{args: words("show", "github", "missing"), status: 1, want: words("was not found"), unwanted: words("unknown source")},
			{args: words("list", "github"), want: words("pass it as --source")},
			{args: words("show", "GitHub", "missing"), status: 1, want: words(`Did you mean "github"?`)},
			{args: words("show", "bad\xffid"), status: 1, unwanted: words("SQLSTATE")},
		})
	})
}

func TestShowPayload(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		const binary = "\x00\xff" + seedHostileText + "no line break"
		deep := strings.Repeat("[", 9999) + strings.Repeat("]", 9999)
		large := strings.Repeat("a line\n", maxDisplayedPayload) + "the end"
		bodies := map[string]string{"binary": binary, "json": `{ "n":9007199254740993 }`, "empty": "", "deep": deep, "large": large}
		messages := []seedMessage{
			{source: "shop", id: "two", failedAt: longAgo, body: "first body", err: "first error"},
			{source: "shop", id: "two", nextAttempt: longAgo, body: "second body"},
		}
		for id, body := range bodies {
			messages = append(messages, seedMessage{source: "shop", id: id, failedAt: longAgo, body: body,
				err: seedHostileText + strings.Repeat("long ", 50) + "\nclaimed   yesterday"})
		}
		seedInbox(t, dsn, messages...)
		testsql.Exec(t, dsn, keys(t, "shop", 0))

		for id, body := range bodies {
			if got := captureStreams(t, dsn, "show", id, "--payload"); got.status != 0 || got.stdout != body {
				t.Errorf("%s: got status %d and %.100q, want 0 and the exact body", id, got.status, got.stdout)
			}
			var d description
			captureStreams(t, dsn, "show", id, "--payload", "--json").decode(t, &d)
			if got := d.Messages[0].Payload; got.Raw == nil || string(got.Raw) != body || got.Bytes != len(body) {
				t.Errorf("%s: got %.100q in JSON, want the exact body", id, got.Raw)
			}
		}
		runLookups(t, dsn, []lookupCase{
			{args: words("show", "two"), status: 1, want: words("state     pending", "also      a dead letter", "first error"), unwanted: words("body")},
			{args: words("show", "two", "--payload"), status: 1, want: words("has 2 messages", "--json"), unwanted: words("body")},
			{args: words("show", "evt_1", "--payload"), status: 1, want: words("no payload is stored"), unwanted: words("digest")},
			{args: words("show", "json", "--payload", "--body", "-"), status: 1, want: words("cannot be combined")},
		})

		for _, c := range []lookupCase{
			{args: words("binary"), want: words("dead letter", "\ufffd[2J", "no line break"), unwanted: words("\nclaimed   yesterday")},
			{args: words("json"), want: words("{\n  \"n\": 9007199254740993\n}")},
			{args: words("two"), want: words("second body", "first body")},
			{args: words("large"), want: words("a line"), unwanted: words("the end")},
		} {
			s := &showCommand{toTerminal: true, columns: 80}
			c.checkOutput(t, captureAt80Columns(t, dsn, s.command(), c.args[0], "--payload"))
		}
	})
}

// A role that was set up before the inbox existed keeps working, and learns what it cannot see.
func TestLookupsWithoutThePrivilegeToReadTheInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedEveryState(t, dsn)
		const unreadable = "the inbox table idempotency_keys_inbox cannot be read"
		runSteps(t, seedKeysReader(t, dsn), []step{
			{"", "show evt_processed", 0, "state     processed|" + unreadable},
			{"", "show evt_failed --json", 0, `"messages": null|` + unreadable},
			{"", "show evt_dead", 1, "was not found|" + unreadable},
			{"", "show evt_processed --payload", 1, unreadable},
			{"", "list", 0, "evt_processed"},
			{"", "list --failed", 0, "evt_failed|" + unreadable},
			{"", "list --dead", 1, unreadable},
			{"", "list --pending", 1, unreadable},
			{"", "stats", 0, "?       ?|dead letters were not counted"},
			{"", "stats --json", 0, `"unresolved_failures": 1|"dead_letters": null`},
		})
	}, testdb.Server)
}
