//go:build exhaustive

package claims

import (
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// These tests fill PostgreSQL's lock table, each on its own server.

// startDefaultServer starts a server with PostgreSQL's default lock table, and returns a function that opens a new,
// migrated database on it. The server is the test's own, because the limit applies to all of its databases together.
func startDefaultServer(t *testing.T) func(name, lockTimeout string) *gorm.DB {
	settings := map[string]string{"max_connections": "100", "max_locks_per_transaction": "64"}
	server := testpg.Start(t, settings)
	admin := fixture.OpenDB(t, fixture.DBOptions{DSN: server.DSN("postgres")})
	return func(name, lockTimeout string) *gorm.DB {
		if !fixture.QueryValue[bool](t, admin, "SELECT EXISTS (SELECT FROM pg_database WHERE datname = ?)", name) {
			fixture.MustExec(t, admin, "CREATE DATABASE "+name)
		}
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(server.DSN(name), "lock_timeout", lockTimeout)})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		fixture.RequireNoError(t, migrations.Up(t.Context(), pool))
		return withHangLimit(t, db)
	}
}

const nominalLocks = 100 * 64

func TestBatchesLeaveHalfOfTheLockTableFree(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		open := startDefaultServer(t)
		databases := []*gorm.DB{open("first", "0"), open("second", "0"), open("third", "0")}

		const batches = 18
		release := make(chan struct{})
		var claimed, finished sync.WaitGroup
		defer finished.Wait()
		defer close(release)
		claimed.Add(batches)
		for i := range batches {
			signalClaimed := sync.OnceFunc(claimed.Done)
			var handled []idempotency.Event
			hold := func(_ *gorm.DB, events []idempotency.Event) error {
				handled = append(handled, events...)
				signalClaimed()
				<-release
				return nil
			}
			options := []idempotency.Option{idempotency.WithWait(0)}
			if i%2 == 0 {
				options = append(options, idempotency.WithStrictOrder())
			}
			finished.Go(func() {
				defer signalClaimed()
				events := fixture.PrefixedEvents(fmt.Sprint(i, "/"), 500)
				_, err := idempotency.DoBatch(databases[i%3], "s", events, hold, options...)
				inOrder := slices.EqualFunc(handled, events, func(a, b idempotency.Event) bool { return a.ID == b.ID })
				if err != nil || !inOrder {
					t.Errorf("batch %d: got %d events and error %v, want all of them in order", i, len(handled), err)
				}
			})
		}
		claimed.Wait()

		limit := nominalLocks/2 + batches*(store.SmallBatch+1)
		if n := fixture.QueryValue[int](t, databases[0], "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"); n > limit {
			t.Errorf("got %d advisory locks, want at most %d", n, limit)
		}
		fixture.MustExec(t, databases[0], "SELECT count(pg_advisory_xact_lock(n)) FROM generate_series(1, ?::int) AS n", nominalLocks)
		for i := range batches { // No session has a lock_timeout, so only a lock can have reported these.
			_, err := idempotency.Do(databases[i%3], "s", fmt.Sprint(i, "/7"), nil, fixture.MustNotRun(t), idempotency.WithWait(0))
			fixture.RequireError(t, err, idempotency.ErrInFlight)
		}
	}, testdb.PostgreSQL)
}

// A caller's transaction locks about 2,000 keys, and leaves room for the batches of others. lock_timeout shows that a
// duplicate of a later key blocks in the server.
func TestLongTransactionContinuesWithoutLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		open := startDefaultServer(t)
		db := open("shop", "0")
		rival := open("shop", "100ms")
		long := db.Begin()
		defer long.Rollback()
		_, err := idempotency.DoBatch(long, "s", fixture.PrefixedEvents("e", 15_000), acceptBatch)
		fixture.RequireNoError(t, err)
		fixture.RequireProcessed(t, long, "single")
		if n := fixture.QueryValue[int](t, db, "SELECT count(*) FROM pg_locks WHERE "+fixture.IsKeyLock); n != 2000 {
			t.Errorf("got %d key locks, want 2000", n)
		}

		_, err = idempotency.Do(db, "s", "e1999", nil, fixture.MustNotRun(t), idempotency.WithWait(0))
		fixture.RequireError(t, err, idempotency.ErrInFlight)
		for _, id := range []string{"e14999", "single"} {
			_, err = idempotency.Do(rival, "s", id, nil, fixture.MustNotRun(t), idempotency.WithWait(0))
			fixture.RequireSQLState(t, err, "55P03")
		}
		fixture.RequireProcessed(t, db, "unrelated")
		if sizes := fixture.BatchSizes(t, db, fixture.PrefixedEvents("unrelated", 500)); !slices.Equal(sizes, []int{500}) {
			t.Errorf("got transactions of %v events, want one of 500", sizes)
		}
		fixture.RequireNoError(t, long.Commit().Error)
		fixture.RequireReplay(t, rival, "single")
	}, testdb.PostgreSQL)
}

func TestLongTransactionSeesTheHolderOfAnEarlierIDWithoutLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := startDefaultServer(t)("shop", "0")
		sender := fixture.TrustedSender
		sender.EarlierID = func(http.Header, []byte) (string, error) { return "earlier", nil }
		holder := fixture.HoldKey(t, db, "s", "earlier", []byte("other"))
		long := db.Begin()
		defer long.Rollback()
		fixture.BatchSizes(t, long, fixture.PrefixedEvents("e", 2500))

		_, err := webhook.Process(long, sender, webhook.Event{ID: "new"}, fixture.MustNotRun(t))
		fixture.RequireError(t, err, idempotency.ErrInFlight)
		holder.Release(nil)
		_, err = webhook.Process(long, sender, webhook.Event{ID: "new"}, fixture.WriteOrder)
		fixture.RequireNoError(t, err)
		if n := fixture.QueryValue[int](t, db, "SELECT count(*) FROM pg_locks WHERE "+fixture.IsKeyLock); n != 2000 {
			t.Errorf("got %d key locks, want those of the first 2000 events", n)
		}
		fixture.RequireNoError(t, long.Commit().Error)
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.PostgreSQL)
}

func TestDeniedReservationTakesNoRoom(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		open := startDefaultServer(t)
		db := open("shop", "0")
		hold := func(prefix string, events int) *gorm.DB {
			tx := db.Begin()
			t.Cleanup(func() { tx.Rollback() })
			fixture.BatchSizes(t, tx, fixture.PrefixedEvents(prefix, events))
			return tx
		}
		for i := range 5 {
			hold(fmt.Sprint(i, "/"), 500)
		}
		sixth := hold("sixth", 500)
		hold("denied", 500)
		hold("remainder", 200)

		// There is no room now. The first calls in the handler of a divided batch still take locks, and so do not block.
		_, err := idempotency.DoBatch(open("shop", "100ms"), "s", fixture.PrefixedEvents("divided", 64), func(tx *gorm.DB, _ []idempotency.Event) error {
			_, err := idempotency.Do(tx, "s", "sixth7", nil, fixture.MustNotRun(t))
			fixture.AssertError(t, err, idempotency.ErrInFlight)
			return nil
		})
		fixture.RequireNoError(t, err)

		fixture.RequireNoError(t, sixth.Commit().Error)
		if sizes := fixture.BatchSizes(t, db, fixture.PrefixedEvents("next", 500)); !slices.Equal(sizes, []int{500}) {
			t.Errorf("got transactions of %v events, want one of 500", sizes)
		}
	}, testdb.PostgreSQL)
}

func TestJoinedClaimsLimitAdvisoryLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := startDefaultServer(t)("shop", "0")
		locks := func(tx *gorm.DB) int {
			return fixture.QueryValue[int](t, tx, "SELECT count(*) FROM pg_locks WHERE "+fixture.IsKeyLock+" AND pid = pg_backend_pid()")
		}
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			for range 300 { // Failed calls release their locks with their savepoints, and do not count.
				_, err := idempotency.Do(tx, "s", "failed", nil, func(*gorm.DB) error { return fixture.ErrRollback })
				fixture.RequireError(t, err, fixture.ErrRollback)
			}
			for n := range 2500 {
				_, err := idempotency.Do(tx, "s", fmt.Sprint(n), nil, fixture.NoopHandler)
				fixture.RequireNoError(t, err)
			}
			if n := locks(tx); n < 1900 || n > nominalLocks*3/8 {
				t.Errorf("got %d locks, want one for each of at least 1900 keys, and at most %d", n, nominalLocks*3/8)
			}
			return nil
		}))
		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			fixture.RequireProcessed(t, tx, "next")
			if n := locks(tx); n != 1 {
				t.Errorf("got %d locks in the next transaction, want 1", n)
			}
			return nil
		}))
	}, testdb.PostgreSQL)
}

// Shared servers often hide their locks, which a reservation reads.
func TestClaimsWithoutThePrivilegesToReserveLocks(t *testing.T) {
	t.Parallel()
	for _, function := range []string{"pg_lock_status()", "pg_try_advisory_xact_lock_shared(int, int)"} {
		admin, _, open := roleWithout(t, function)
		fixture.AssertNoError(t, idempotency.CheckSchema(t.Context(), open()))

		results, err := idempotency.DoBatch(open(), "s", fixture.EventsOf("a", "b"), acceptBatch)
		fixture.AssertNoError(t, err)
		fixture.AssertOutcomes(t, results, "new new")
		_, err = idempotency.DoBatch(open(), "large", fixture.PrefixedEvents("e", 100), acceptBatch)
		fixture.AssertNoError(t, err)

		fixture.AssertNoError(t, open().Transaction(func(tx *gorm.DB) error {
			results, err := idempotency.DoBatch(tx, "s", fixture.EventsOf("a", "c"), acceptBatch)
			fixture.AssertOutcomes(t, results, "replayed new")
			return err
		}))

		const joinedCalls = 20
		fixture.AssertNoError(t, open().Transaction(func(tx *gorm.DB) error {
			for i := range joinedCalls {
				if _, err := idempotency.Do(tx, "joined", fmt.Sprint(i), nil, fixture.NoopHandler); err != nil {
					return err
				}
			}
			return nil
		}))
		if n := fixture.QueryValue[int](t, admin, "SELECT count(*) FROM idempotency_keys"); n != 103+joinedCalls {
			t.Errorf("got %d keys, want %d", n, 103+joinedCalls)
		}
	}
}
