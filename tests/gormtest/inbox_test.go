package gormtest_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// assertToolReports runs a tool on a new database with an inbox. want has parts of its failure, or none if it must pass.
func assertToolReports(t *testing.T, tool func(testing.TB, *gorm.DB, *inbox.Inbox), want ...string) {
	t.Helper()
	db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{Table: "event_keys"}})
	gormtest.MigrateInbox(t, db)
	in, err := inbox.New(db, inbox.Config{})
	fixture.RequireNoError(t, err)
	in.Handle("mail", func(*gorm.DB, inbox.Message) error { return nil })

	failures := runTool(t, func(t testing.TB) { tool(t, db, in) })
	if len(want) == 0 && failures.text != "" {
		t.Errorf("got failure %q, want none", failures.text)
	}
	for _, part := range want {
		if !strings.Contains(failures.text, part) {
			t.Errorf("got failure %q, want one with %q", failures.text, part)
		}
	}
}

func TestRecordChecksTheInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			db = gormtest.Record(t, db).DB()
			_, err := idempotency.Do(db, "shop", "1", nil, func(*gorm.DB) error {
				return in.Add(db.WithContext(idempotency.WithoutScope(t.Context())), inbox.Message{Source: "mail", ID: "1"})
			})
			fixture.AssertNoError(t, err)
		}, "side effect outside the transaction", "event_keys_inbox", "gormtest/inbox_test.go")

		// The statements of a worker are not side effects.
		assertToolReports(t, func(t testing.TB, db *gorm.DB, _ *inbox.Inbox) {
			db = gormtest.Record(t, db).DB()
			in, err := inbox.New(db, inbox.Config{})
			fixture.RequireNoError(t, err)
			in.Handle("first", func(tx *gorm.DB, _ inbox.Message) error { return in.Add(tx, inbox.Message{Source: "second", ID: "1"}) })
			in.Handle("second", func(*gorm.DB, inbox.Message) error { return nil })
			fixture.RequireNoError(t, in.Add(db, inbox.Message{Source: "first", ID: "1"}))
			fixture.RequireNoError(t, in.RunOnce(t.Context()))
			gormtest.RequireKey(t, db, "second", "1")
		})
	}, testdb.RowLocks)
}

func TestToolsPassAHandlerOnEachDatabase(t *testing.T) {
	t.Parallel()
	deliver := func(_ context.Context, db *gorm.DB, event int) (any, error) {
		return idempotency.Do(db, "shop", fmt.Sprint(event), nil, fixture.WriteOrder)
	}
	testdb.Each(t, func(t *testing.T) {
		gormtest.Hammer(t, fixture.OpenDB(t, fixture.DBOptions{}), deliver, gormtest.WithEvents(2), gormtest.WithTimeout(2*time.Minute))
		gormtest.CrashPoints(t, fixture.OpenDB(t, fixture.DBOptions{}), deliver, gormtest.WithTimeout(2*time.Minute))
	})
}
