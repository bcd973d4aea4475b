package claims

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// holdWithoutLocks returns an open transaction that has claimed keys without advisory locks, as a very long one does.
func holdWithoutLocks(t *testing.T, db *gorm.DB, ids ...string) *gorm.DB {
	t.Helper()
	holder := db.Begin()
	t.Cleanup(func() { holder.Rollback() })
	for _, id := range ids {
		fixture.MustExec(t, holder, `INSERT INTO idempotency_keys (source, event_id, payload_digest, completed_at)
			VALUES ('s', ?, sha256(''), now())`, id)
	}
	return holder
}

func awaitBlockedSessions(t *testing.T, db *gorm.DB, want int) {
	t.Helper()
	const blocked = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
	fixture.Eventually(t, "the expected claims are blocked", func() bool { return fixture.QueryValue[int](t, db, blocked) == want })
}

// A claim that is blocked only briefly is not cancelled, even without a wait. A joined claim never is.
func TestBlockedClaimContinuesWhenItsHolderEnds(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := withHangLimit(t, fixture.OpenDB(t, fixture.DBOptions{}))
		holder := holdWithoutLocks(t, db, "standalone", "joined")
		caller := db.Begin()
		defer caller.Rollback()
		calls := []*fixture.AsyncCall{startOrderCall(db, "standalone", idempotency.WithWait(0)), startOrderCall(caller, "joined")}
		awaitBlockedSessions(t, db, len(calls))

		fixture.RequireNoError(t, holder.Rollback().Error)
		for _, call := range calls {
			if result, err := call.Wait(t); err != nil || result.Replayed {
				t.Errorf("got %+v, %v; want the event to be processed", result, err)
			}
		}
	}, testdb.PostgreSQL)
}
