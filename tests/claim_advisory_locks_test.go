package tests

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// isKeyLock selects the rows of pg_locks that are the locks of keys.
const isKeyLock = "locktype = 'advisory' AND objsubid = 1"

func acceptBatch(*gorm.DB, []idempotency.Event) error { return nil }

func prefixedEvents(prefix string, n int) []idempotency.Event {
	events := make([]idempotency.Event, n)
	for i := range events {
		events[i].ID = fmt.Sprint(prefix, i)
	}
	return events
}

// withHangLimit makes a claim that blocks in the server fail the test, instead of hanging it.
func withHangLimit(t *testing.T, db *gorm.DB) *gorm.DB {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return db.WithContext(ctx)
}

// batchSizes processes events, and returns how many of them each transaction had.
func batchSizes(t *testing.T, db *gorm.DB, events []idempotency.Event) (sizes []int) {
	t.Helper()
	_, err := idempotency.DoBatch(db, "s", events, func(_ *gorm.DB, fresh []idempotency.Event) error {
		sizes = append(sizes, len(fresh))
		return nil
	}, idempotency.WithWait(0))
	requireNoError(t, err)
	return sizes
}

func TestSearchForHeldKeysNeedsNoRoundTrips(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := openTraced(t, dbOptions{dsn: dsn})
		events := prefixedEvents("e", 30)
		batchSizes(t, db, eventsOf("warm-up"))
		holder := openDB(t, dbOptions{dsn: dsn}).Begin()
		defer holder.Rollback()
		batchSizes(t, holder, events[:29])

		trace.drain()
		results, _ := idempotency.DoBatch(withHangLimit(t, db), "s", events, acceptBatch, idempotency.WithWait(0))
		assertOutcomes(t, results, strings.Repeat("held ", 29)+"new")
		if statements := trace.drain(); len(statements) != 4 {
			t.Errorf("got %q, want BEGIN, one claim, one lookup and COMMIT", statements)
		}
	}, testdb.PostgreSQL)
}

// RDS Proxy pins a connection that takes a session-level lock or changes a setting.
func TestClaimsChangeNoSessionState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := openTraced(t, dbOptions{})
		deliver := func(db *gorm.DB, id string) {
			requireProcessed(t, db, id)
			requireReplay(t, db, id)
			_, err := idempotency.Replay(db, "s", "unknown", nil)
			requireError(t, err, idempotency.ErrKeyNotFound)
			batchSizes(t, db, prefixedEvents(id, 100))
		}
		deliver(db, "standalone")
		requireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			deliver(tx, "joined")
			return nil
		}))

		pins := regexp.MustCompile(`(?i)advisory_(un)?lock|set_config|^\s*(SET|RESET|DO)\b`)
		for _, statement := range trace.drain() {
			if pins.MatchString(statement) {
				t.Errorf("got a statement that changes the session: %s", statement)
			}
		}
	}, testdb.PostgreSQL)
}
