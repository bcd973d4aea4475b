package demo

import (
	"encoding/json"
	"errors"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// The application's own inbox has a message with the demo's source and one of its IDs.
func TestRecoveryUsesOnlyItsOwnInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := testsql.Open(t, dsn)
		pool, err := db.DB()
		if err != nil {
			t.Fatal(err)
		}
		in, err := inbox.New(db, inbox.Config{})
		if err != nil {
			t.Fatal(err)
		}
		err = errors.Join(migrations.Up(t.Context(), pool, migrations.WithInbox()), in.Add(db, inbox.Message{Source: billingSource, ID: "inv_3"}))
		if err != nil {
			t.Fatal(err)
		}
		snapshot := func() string {
			var messages, keys []map[string]any
			if err := errors.Join(db.Table("idempotency_keys_inbox").Find(&messages).Error, db.Table("idempotency_keys").Find(&keys).Error); err != nil {
				t.Fatal(err)
			}
			text, err := json.Marshal(append(messages, keys...))
			if err != nil {
				t.Fatal(err)
			}
			return string(text)
		}
		before := snapshot()

		out, err := runDemo(t.Context(), t, Options{DSN: dsn, JSON: true, Payloads: writeFiles(t, `{}`, "inv_3.json")})
		var report Report
		if err := errors.Join(err, json.Unmarshal([]byte(out), &report)); err != nil {
			t.Fatalf("%v\n%s", err, out)
		}
		want := Recovery{
			Events:    12,
			Error:     report.Recovery.Error,
			BeforeFix: Billing{Invoices: 8, Invoiced: 8, DeadLetters: 4},
			Retried:   4,
			AfterFix:  Billing{Invoices: 12, Invoiced: 12},
		}
		if report.Recovery != want || !strings.Contains(want.Error, "cannot unmarshal") {
			t.Errorf("got %#v, want %#v and the handler's error", report.Recovery, want)
		}
		if after := snapshot(); after != before {
			t.Errorf("the application's database changed from %s to %s", before, after)
		}
	})
}
