package tests

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// toolFailures is a test that collects the failures that a tool of gormtest reports.
type toolFailures struct {
	testing.TB

	text     string
	cleanups []func()
}

func (f *toolFailures) Cleanup(cleanup func())            { f.cleanups = append(f.cleanups, cleanup) }
func (f *toolFailures) Errorf(format string, args ...any) { f.text += fmt.Sprintf(format, args...) }

func (f *toolFailures) Fatalf(format string, args ...any) {
	f.Errorf(format, args...)
	runtime.Goexit()
}

// assertToolReports runs a tool on a new database with an inbox. want has parts of its failure, or none if it must pass.
func assertToolReports(t *testing.T, tool func(testing.TB, *gorm.DB, *inbox.Inbox), want ...string) {
	t.Helper()
	db := openDB(t, dbOptions{config: idempotency.Config{Table: "event_keys"}})
	gormtest.MigrateInbox(t, db)
	in, err := inbox.New(db, inbox.Config{})
	requireNoError(t, err)
	in.Handle("mail", func(*gorm.DB, inbox.Message) error { return nil })

	failures := &toolFailures{TB: t}
	var running sync.WaitGroup
	running.Go(func() { tool(failures, db, in) })
	running.Wait()
	for _, cleanup := range failures.cleanups {
		cleanup()
	}
	if len(want) == 0 && failures.text != "" {
		t.Errorf("got failure %q, want none", failures.text)
	}
	for _, part := range want {
		if !strings.Contains(failures.text, part) {
			t.Errorf("got failure %q, want one with %q", failures.text, part)
		}
	}
}

func TestToolsTreatAddLikeAnyWrite(t *testing.T) {
	t.Parallel()
	mail := func(event int) inbox.Message {
		return inbox.Message{Source: "mail", ID: fmt.Sprint(event), Body: []byte{0, 0xff}}
	}
	inside := func(in *inbox.Inbox) gormtest.Deliver {
		return func(_ context.Context, db *gorm.DB, event int) (any, error) {
			return idempotency.Do(db, "shop", fmt.Sprint(event), nil, func(tx *gorm.DB) error { return in.Add(tx, mail(event)) })
		}
	}
	afterCommit := func(in *inbox.Inbox) gormtest.Deliver {
		return func(_ context.Context, db *gorm.DB, event int) (any, error) {
			result, err := idempotency.Do(db, "shop", fmt.Sprint(event), nil, func(*gorm.DB) error { return nil })
			if err != nil || result.Replayed {
				return result, err
			}
			return result, in.Add(db, mail(event))
		}
	}
	opts := []gormtest.Option{gormtest.WithEvents(3), gormtest.WithTimeout(2 * time.Minute)}

	testdb.Each(t, func(t *testing.T) {
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) { gormtest.Hammer(t, db, inside(in), opts...) })
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) { gormtest.CrashPoints(t, db, inside(in), opts...) })
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			gormtest.CrashPoints(t, db, afterCommit(in), opts...)
		},
			"rows changed in event_keys_inbox outside the handler's transaction")
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			gormtest.RequireSingleConn(t, gormtest.Record(t, db).DB(), func(db *gorm.DB) error {
				_, err := inside(in)(t.Context(), db, 1)
				return err
			}, opts...)
		})
	})
}

func TestRecordChecksTheInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		assertToolReports(t, func(t testing.TB, db *gorm.DB, in *inbox.Inbox) {
			db = gormtest.Record(t, db).DB()
			_, err := idempotency.Do(db, "shop", "1", nil, func(*gorm.DB) error {
				return in.Add(db.WithContext(idempotency.WithoutScope(t.Context())), inbox.Message{Source: "mail", ID: "1"})
			})
			assertNoError(t, err)
		}, "side effect outside the transaction", "event_keys_inbox", "gormtest_inbox_test.go")

		// The statements of a worker are not side effects.
		assertToolReports(t, func(t testing.TB, db *gorm.DB, _ *inbox.Inbox) {
			db = gormtest.Record(t, db).DB()
			in, err := inbox.New(db, inbox.Config{})
			requireNoError(t, err)
			in.Handle("first", func(tx *gorm.DB, _ inbox.Message) error { return in.Add(tx, inbox.Message{Source: "second", ID: "1"}) })
			in.Handle("second", func(*gorm.DB, inbox.Message) error { return nil })
			requireNoError(t, in.Add(db, inbox.Message{Source: "first", ID: "1"}))
			requireNoError(t, in.RunOnce(t.Context()))
			gormtest.RequireKey(t, db, "second", "1")
		})
	}, testdb.RowLocks)
}
