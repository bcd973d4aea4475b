package main

import (
	"errors"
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
			{"", "list --pending", 0, "held back|(no failed attempt)"},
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

func TestCommandsWorkWithoutTheMigrationForOrderingKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const addDeadLetter = `INSERT INTO idempotency_keys_inbox (event_id, source, body_hash, running, attempts, pauses, received_at,
			failed_at, last_error, header, body)
			VALUES ('evt_1', 'shop', 'h', false, 0, 0, '2026-01-01 00:00:00.000000', '2026-01-01 00:00:00.000000', '', '', '')`
		dsn := testdb.Of(t).FirstInboxDSN(t)
		before := captureStreams(t, dsn, "doctor")
		if migrated := captureStreams(t, testdb.Of(t).InboxDSN(t), "doctor"); before.status != migrated.status || strings.Contains(before.stdout, "inbox-") {
			t.Errorf("got %+v from doctor, want the findings of a migrated table: %+v", before, migrated)
		}
		runSteps(t, dsn, []step{
			{"", "migrate validate --inbox --strict", 0, "is valid"},
			{addDeadLetter, "show shop evt_1 --json", 0, `"dead_letter"|"ordering_key": null`},
			{"", "list --pending", 0, "No pending messages"},
			{"", "migrate up --inbox", 0, "01002_add_inbox_ordering_keys.sql|idempotency_keys_inbox is up to date"},
			{"", "list --dead", 0, "evt_1"},
		})
	})
}
