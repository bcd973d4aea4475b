package claims

import (
	"context"
	"regexp"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func acceptBatch(*gorm.DB, []idempotency.Event) error { return nil }

// withHangLimit makes a claim that blocks in the server fail the test, instead of hanging it.
func withHangLimit(t *testing.T, db *gorm.DB) *gorm.DB {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return db.WithContext(ctx)
}

func TestSearchForHeldKeysNeedsNoRoundTrips(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{DSN: dsn})
		events := fixture.PrefixedEvents("e", 30)
		fixture.BatchSizes(t, db, fixture.EventsOf("warm-up"))
		holder := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}).Begin()
		defer holder.Rollback()
		fixture.BatchSizes(t, holder, events[:29])

		trace.Drain()
		results, _ := idempotency.DoBatch(withHangLimit(t, db), "s", events, acceptBatch, idempotency.WithWait(0))
		fixture.AssertOutcomes(t, results, strings.Repeat("held ", 29)+"new")
		if statements := trace.Drain(); len(statements) != 4 {
			t.Errorf("got %q, want BEGIN, one claim, one lookup and COMMIT", statements)
		}
	}, testdb.PostgreSQL)
}

// RDS Proxy pins a connection that takes a session-level lock or changes a setting.
func TestClaimsChangeNoSessionState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		deliver := func(db *gorm.DB, id string) {
			fixture.RequireProcessed(t, db, id)
			fixture.RequireReplay(t, db, id)
			_, err := idempotency.Replay(db, "s", "unknown", nil)
			fixture.RequireError(t, err, idempotency.ErrKeyNotFound)
			fixture.BatchSizes(t, db, fixture.PrefixedEvents(id, 100))
		}
		deliver(db, "standalone")
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			deliver(tx, "joined")
			return nil
		}))

		pins := regexp.MustCompile(`(?i)advisory_(un)?lock|set_config|^\s*(SET|RESET|DO)\b`)
		for _, statement := range trace.Drain() {
			if pins.MatchString(statement) {
				t.Errorf("got a statement that changes the session: %s", statement)
			}
		}
	}, testdb.PostgreSQL)
}
