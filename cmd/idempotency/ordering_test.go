package main

import (
	"errors"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestOperatorsSeeWhatHoldsAKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).InboxDSN(t)
		db := testsql.Open(t, dsn).Session(&gorm.Session{Logger: logger.Discard})
		in, err := inbox.New(db, inbox.Config{})
		if err != nil {
			t.Fatal(err)
		}
		var processed []string
		in.Handle("shop", func(_ *gorm.DB, m inbox.Message) error {
			if m.ID == "placed" || m.ID == "packed" {
				return idempotency.Permanent(errors.New("out of stock"))
			}
			processed = append(processed, m.ID)
			return nil
		})
		for _, id := range []string{"placed", "paid", "packed", "shipped"} {
			err = errors.Join(err, in.Add(db, inbox.Message{Source: "shop", ID: id, OrderingKey: "order\u202e7"}))
		}
		work := func(want ...string) {
			t.Helper()
			if err := errors.Join(err, in.RunOnce(t.Context())); err != nil || !slices.Equal(processed, want) {
				t.Fatalf("processed %q with the error %v, want %q", processed, err, want)
			}
		}

		work()
		runSteps(t, dsn, []step{
			{"", "show placed", 1, `key "order\u202e7"|holds back 3 later messages`},
			{"", "show shipped", 1, `waits for the dead letter "placed"|idempotency show shop placed`},
			{"", "show paid --json", 0, `"held": true|"waits_for": "placed"|"holds_back": 2`},
			{"", "list --pending", 0, "3  held back"},
			{"", "list --dead", 0, "holds back the later messages"},
			{"", "retry shop paid --yes", 1, `waits for the dead letter "placed"`},
			{"", "retry --all --force --dry-run", 0, "would retry 1 message.|same ordering keys"},
			{"", "discard shop paid --yes", 1, `waits for the dead letter "placed"`},
			{"", "discard shop placed --yes", 0, "lets the later messages with its ordering key run|Discarded 1 dead letter"},
		})
		work("paid")

		const loseResume = "DELETE FROM idempotency_keys_inbox WHERE event_id = 'packed'"
		runSteps(t, dsn, []step{{loseResume, "retry shop shipped --yes", 0, "Retried 1 waiting message"}})
		work("paid", "shipped")
	})
}

func TestCommandsAskForTheMigrationForOrderingKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const addDeadLetter = `INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, running, attempts, pauses, received_at,
			failed_at, last_error, header, body)
			VALUES ('evt_1', 'shop', 'h', false, 0, 0, '2026-01-01 00:00:00.000000', '2026-01-01 00:00:00.000000', '', '', '')`
		dsn := testdb.Of(t).FirstInboxDSN(t)
		const advice = "idempotency migrate up --inbox"
		runSteps(t, dsn, []step{
			{addDeadLetter, "doctor", 2, "inbox-schema|" + advice + "|Apply the inbox's pending migrations"},
			{"", "show shop evt_1", 1, advice},
			{"", "list --pending", 2, advice},
			{"", "list --ordering-key 1234", 2, advice},
			{"", "retry --all --yes", 2, advice},
			{"", "cancel --ordering-key 1234 --yes", 2, advice},
			{"", "discard --all --yes", 1, advice},
			{"", "migrate up --inbox", 0, "01002_add_inbox_ordering_keys.sql|idempotency_keys_inbox is up to date"},
			{"", "list --dead", 0, "evt_1"},
		})
	})
}

// blockedKeys returns the DSN of an inbox in which the sources "shop" and "mail" have three messages for each key. Those of the first
// key are the dead letter "placed-a", followed by "paid-a" and "packed-a".
func blockedKeys(t *testing.T, keys ...string) string {
	t.Helper()
	dsn := testdb.Of(t).InboxDSN(t)
	db := testsql.Open(t, dsn).Session(&gorm.Session{Logger: logger.Discard})
	in, err := inbox.New(db, inbox.Config{})
	if err != nil {
		t.Fatal(err)
	}
	for _, source := range []string{"shop", "mail"} {
		in.Handle(source, func(*gorm.DB, inbox.Message) error { return idempotency.Permanent(errors.New("out of stock")) })
		for i, key := range keys {
			for _, prefix := range []string{"placed-", "paid-", "packed-"} {
				err = errors.Join(err, in.Add(db, inbox.Message{Source: source, ID: prefix + string(rune('a'+i)), OrderingKey: key}))
			}
		}
	}
	if err := errors.Join(err, in.RunOnce(t.Context())); err != nil {
		t.Fatal(err)
	}
	return dsn
}

// eventIDsInJSON runs a list with --json, and joins its IDs with spaces.
func eventIDsInJSON(t *testing.T, dsn string, args ...string) string {
	t.Helper()
	var events []unprocessedEvent
	captureStreams(t, dsn, append(args, "--json")...).decode(t, &events)
	var ids []string
	for _, event := range events {
		ids = append(ids, event.EventID)
	}
	return strings.Join(ids, " ")
}

func TestListAndShowLeadToTheMessagesOfAnOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := blockedKeys(t, "1234", "12345")
		const hint = "idempotency list --ordering-key 1234\n"
		runSteps(t, dsn, []step{
			{"", "show 1234", 1, hint},
			{"", "list 1234", 0, hint},
			{"", "list --dead 1234", 0, hint},
			{"", "list --pending 1234", 0, hint},
			{"", "show mail 1234", 1, "idempotency list --source mail --ordering-key 1234\n"},
			{"", "show shop placed-a", 1, "idempotency list --source shop --ordering-key 1234\n|idempotency retry --last shop placed-a\n"},
			{"", "list --dead", 0, "event     ordering key|placed-b  12345"},
			{"", "list --pending", 0, "event     ordering key|paid-b    12345"},
			{"", "list --ordering-key 1234", 0, "placed-a|paid-a|2 dead letters and 4 pending messages|2 sources: mail, shop"},
			{"", "list --ordering-key 1234 -n 1", 0, "2 dead letters and 4 pending messages|Raise --limit"},
		})
		for args, want := range map[string]string{
			"--ordering-key 1234":               "placed-a paid-a packed-a",
			"--ordering-key 1234 -n 2":          "placed-a paid-a",
			"--ordering-key 1234 --dead":        "placed-a",
			"--ordering-key 1234 --failed":      "placed-a",
			"--ordering-key 1234 --error stock": "placed-a",
			"--ordering-key 1234 --pending":     "paid-a packed-a",
			"--ordering-key 1234 pack":          "packed-a",
			"--ordering-key 1234 --until 1h":    "",
			"--ordering-key 123":                "",
			"1234":                              "",
			"--pending 1234":                    "",
		} {
			if got := eventIDsInJSON(t, dsn, strings.Fields("list --source shop "+args)...); got != want {
				t.Errorf("%s: got %q, want %q", args, got, want)
			}
		}
		if held := captureStreams(t, dsn, "show", "shop", "paid-a"); strings.Contains(held.stderr, "--last") {
			t.Errorf("got %+v, want no --last for a message that has not failed", held)
		}
	})
}

func TestActionsChangeOnlyTheSelectedOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const selection = " --source shop --ordering-key 1234"
		const cancelled = selection + " --error 'cancelled by an operator'\n"
		runSteps(t, blockedKeys(t, "1234", "12345"), []step{
			{"", "cancel 1234 --yes", 1, "nothing was changed|use --ordering-key|idempotency cancel --ordering-key 1234\n"},
			{"", "retry shop 1234 --yes", 1, "idempotency retry" + selection},
			{"", "discard 1234 --yes", 1, "use --ordering-key"},
			{"", "cancel paid-a --ordering-key 1234 --yes", 1, "an event or a selection"},
			{"", "cancel --all --ordering-key 1234 --dry-run", 0, `would cancel 4 messages|the ordering key "1234"|2 sources: mail, shop`},
			{"", "discard shop placed-a --dry-run", 0, "idempotency cancel" + selection},
			{"", "discard --dry-run" + selection, 0, "idempotency cancel" + selection},
			{"", "cancel --yes" + selection, 0, "Cancelled 2 messages|idempotency retry" + cancelled + "|idempotency discard" + cancelled},
			{"", "discard --yes --error cancelled" + selection, 0, "Discarded 2 dead letters"},
			{"", "retry --yes" + selection, 0, "Retried 1 dead letter."},
			{"", "discard --yes" + selection, 1, `the same --ordering-key|"idempotency cancel" with that flag`},
			{"", "list --ordering-key 12345", 0, "2 dead letters and 4 pending messages"},
			{"", "list --ordering-key 1234 --source mail", 0, "1 dead letter and 2 pending messages"},
		})
	})
}

func TestConfirmationsPrintThePeriodInUTC(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const since = " --since 2020-01-02T11:35-05:00"
		runSteps(t, blockedKeys(t, "1234"), []step{
			{"", "cancel" + since, 1, "a receipt time since 2020-01-02 16:35:00Z (UTC)|confirmation required"},
			{"", "retry --dry-run --json" + since, 0, "a last failure since 2020-01-02 16:35:00Z (UTC)"},
			{"", "discard --dry-run --until 2999-01-01", 0, "a last failure before 2999-01-02 00:00:00Z (UTC)"},
		})
	})
}

func TestPendingJSONIsSortedByNextAttemptAndReportsOmittedFailures(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := blockedKeys(t, "1234")
		const postpone = "UPDATE idempotency_keys_inbox SET run_at = '2999-01-01 00:00:00.000000' WHERE event_id = 'placed-a'"
		runSteps(t, dsn, []step{
			{postpone, "list --pending -n 1", 0, "placed-a|out of stock"},
			{"", "list --pending -n 1 --json", 0, `"held": true|at least 2 failing messages`},
		})
	})
}

func TestJSONHasOneCountForMessagesWithoutAnError(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const release = "UPDATE idempotency_keys_inbox SET held_until = NULL WHERE event_id = 'paid-a'"
		runSteps(t, blockedKeys(t, "1234"), []step{
			{release, "cancel --all --dry-run", 0, "2  mail, shop: held back|2  mail, shop: (no failed attempt)"},
			{"", "cancel --all --dry-run --json", 0, `"count": 4`},
		})
	})
}

func TestSuggestedCommandsQuoteTheOrderingKey(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip(err)
	}
	testdb.Each(t, func(t *testing.T) {
		keys := []string{`it's "$x"`, " a  b ", "a  b", "-7", "--key", "order\u202e7"}
		dsn := blockedKeys(t, keys...)
		for i, key := range keys {
			shown := captureStreams(t, dsn, "list", "--source", "shop", "--dead", "placed-"+string(rune('a'+i)))
			var hint strings.Builder
			run(t.Context(), []string{"show", "--dsn", dsn, "--", "shop", key}, &hint, &hint)
			if text := shown.stdout + hint.String(); strings.Contains(text, "\u202e") {
				t.Errorf("got a character that reverses text in %q", text)
			}
			_, line, _ := strings.Cut(hint.String(), "\n  idempotency ")
			line, _, _ = strings.Cut(line, "\n")
			words, err := exec.CommandContext(t.Context(), "bash", "-c", `printf '%s\n' `+line).Output()
			if err != nil {
				t.Fatal(err)
			}
			args := strings.Split(string(words)+"--dead", "\n")
			if got := eventIDsInJSON(t, dsn, args...); got != "placed-"+string(rune('a'+i)) {
				t.Errorf("%s: got %q, want the dead letter of %q", line, got, key)
			}
		}
	})
}

func TestBadOrderingKeysAreRejected(t *testing.T) {
	t.Parallel()
	for _, command := range []string{"list", "retry", "cancel", "discard"} {
		for _, test := range []struct {
			values []string
			want   string
		}{
			{[]string{""}, "is empty"},
			{[]string{" "}, "is empty"},
			{[]string{"--json"}, "is missing"},
			{[]string{"1", "--ordering-key", "2"}, "only one value"},
			{[]string{"1234\n"}, "control character"},
			{[]string{"\xff"}, "not valid UTF-8"},
			{[]string{strings.Repeat("k", 1000)}, "too long"},
		} {
			got := captureStreams(t, "sqlite:"+t.TempDir()+"/unused", append([]string{command, "--ordering-key"}, test.values...)...)
			if got.status != exitFailed || !strings.Contains(got.stderr, test.want) {
				t.Errorf("%s %q: got %+v, want %q", command, test.values, got, test.want)
			}
		}
	}
}
