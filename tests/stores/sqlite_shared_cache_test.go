package stores_test

import (
	"errors"
	"testing"

	purego "github.com/libtnb/sqlite"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

var sharedCacheBackends = []backend{
	{name: "sqlite", dialector: sqlite.Open, dsn: fileDSN("cache=shared")},
	{name: "sqlite without cgo", dialector: purego.Open, dsn: fileDSN("cache=shared")},
}

// connectDirty opens a pool of one connection that reads uncommitted rows.
func (b backend) connectDirty(t *testing.T, dsn string) *gorm.DB {
	t.Helper()
	dirty := b.connect(t, dsn, idempotency.Config{})
	poolOf(t, dirty).SetMaxOpenConns(1)
	requireNoError(t, dirty.Exec("PRAGMA read_uncommitted = ON").Error)
	return dirty
}

// Only the duplicate's pool reads uncommitted rows, so the holder's connections show no sign of it.
func TestKeyInFlightIsNotReplayedByDirtyPoolOnSharedCache(t *testing.T) {
	forEachBackend(t, sharedCacheBackends, func(t *testing.T, b backend) {
		holder, dsn := b.open(t)
		dirty := b.connectDirty(t, dsn)

		defer holdInFlight(t, holder, "e")()
		// A mismatch would be final, although the holder may roll back.
		payloads := [][]byte{nil, []byte("another payload")}
		for _, payload := range payloads {
			if _, err := idempotency.Replay(dirty, "shop", "e", payload, idempotency.WithWait(0)); !errors.Is(err, idempotency.ErrInFlight) {
				t.Fatalf("Replay: got %v, want ErrInFlight", err)
			}
		}
		// Do comes last: recording a wrong result as a failure would block the pool's only connection.
		for _, payload := range payloads {
			_, err := idempotency.Do(dirty, "shop", "e", payload, noEffect, idempotency.WithWait(0))
			assertError(t, err, idempotency.ErrInFlight, "")
		}
	})
}

// In a caller's transaction, a key is complete before it is committed. Replaying it would acknowledge an event that a
// rollback then loses.
func TestCompletedKeyIsReplayedFromSharedCacheOnlyAfterCommit(t *testing.T) {
	// Without cgo, a statement blocks on a shared cache's lock instead of failing.
	withCgo := sharedCacheBackends[:1]
	noWait := idempotency.WithWait(0)
	replay := func(db *gorm.DB) error {
		_, err := idempotency.Replay(db, "shop", "e", nil, noWait)
		return err
	}
	duplicates := map[string]func(db *gorm.DB) error{
		"Do":            func(db *gorm.DB) error { return do(db, "e", createOrder("e"), noWait) },
		"WithBefore":    func(db *gorm.DB) error { return do(db, "e", createOrder("e"), noWait, failingBefore) },
		"joined Do":     func(db *gorm.DB) error { return callModes["joined"](db, "e", createOrder("e")) },
		"Replay":        replay,
		"joined Replay": func(db *gorm.DB) error { return db.Transaction(replay) },
		"DoBatch": func(db *gorm.DB) error {
			_, err := idempotency.DoBatch(db, "shop", []idempotency.Event{{ID: "e"}}, createOrders, noWait)
			return err
		},
	}
	forEachBackend(t, withCgo, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		dirty := b.connectDirty(t, dsn)
		holder := db.Begin()
		defer holder.Rollback()
		requireNoError(t, do(holder, "e", createOrder("e")))
		for name, duplicate := range duplicates {
			if err := duplicate(dirty); !idempotency.Transient(err) {
				t.Errorf("%s before the commit: got %v, want a locked table", name, err)
			}
		}

		requireNoError(t, holder.Commit().Error)
		for name, duplicate := range duplicates {
			if err := duplicate(dirty); err != nil {
				t.Errorf("%s after the commit: got %v, want a replay", name, err)
			}
		}
		assertCounts(t, db, 1, 1)
	})
}

func TestDirtyDuplicateProcessesEventAfterHolderRollsBack(t *testing.T) {
	forEachBackend(t, sharedCacheBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		dirty := b.connectDirty(t, dsn)
		requireNoError(t, do(dirty, "warm-up", createOrder("warm-up"))) // The schema check is a lookup too.
		holder := db.Begin()
		defer holder.Rollback()
		requireNoError(t, do(holder, "e", createOrder("e")))

		rollsBackAfterLookup := afterStatement(dirty, "SELECT payload_digest", func() { holder.Rollback() })
		requireNoError(t, do(rollsBackAfterLookup, "e", createOrder("e")))
		assertCounts(t, db, 2, 2)

		requireNoError(t, do(dirty, "e", createOrder("e")))
		assertCounts(t, db, 2, 2)
	})
}

func TestReadOnlyDirtyConnectionReplays(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		requireNoError(t, do(db, "e", createOrder("e")))
		for _, options := range []string{"", "&_txlock=immediate"} {
			reader := b.connectDirty(t, dsn+options)
			requireNoError(t, reader.Exec("PRAGMA query_only = ON").Error)
			_, err := idempotency.Replay(reader, "shop", "e", nil)
			requireNoError(t, err)
		}
	})
}
