package main

import (
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/webhook"
)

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
		sender.Keep = []string{"?shop"}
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
