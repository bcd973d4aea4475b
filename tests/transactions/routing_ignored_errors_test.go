package transactions

import (
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func openWithLockTimeout(t *testing.T) (db *gorm.DB, commit func()) {
	t.Helper()
	db, commit = fixture.OpenLockedWallet(t, fixture.DBOptions{})
	fixture.MustExec(t, db, testdb.Of(t).ShortLockWait)
	return db, commit
}

func TestIgnoredLockTimeoutRollsBack(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, commit := openWithLockTimeout(t)
		handler := func(tx *gorm.DB) error {
			_ = fixture.CreditWallet(fixture.GlobalHandle(db, tx), 1)
			return fixture.CreditWallet(fixture.GlobalHandle(db, tx), 2)
		}
		if err := enter(db, "e", handler); !idempotency.Transient(err) {
			fixture.RequireError(t, err, fixture.ErrNotAcknowledged)
		}
		commit()
		fixture.RequireNoError(t, enter(db, "e", handler))
		fixture.AssertBalance(t, db, 1, 101)
		fixture.AssertBalance(t, db, 2, 1)
	}, testdb.RowLocks)
}

func TestTimedOutUpdateFailsTheDeliveryDespiteALaterUpdateOfItsColumns(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, commit := openWithLockTimeout(t)
		err := enter(db, "e", func(tx *gorm.DB) error {
			store := fixture.GlobalHandle(db, tx)
			_ = store.Model(&fixture.Wallet{ID: 1}).Update("balance", 5)
			commit()
			return store.Model(&fixture.Wallet{ID: 1}).Update("balance", 7).Error
		})
		if !idempotency.Transient(err) {
			fixture.RequireError(t, err, fixture.ErrNotAcknowledged)
		}
		fixture.AssertBalance(t, db, 1, 100)
		fixture.AssertNoKey(t, db, "s", "e")
	}, testdb.RowLocks)
}

// A loop that polls for a row lock may fail at first in every delivery.
func TestLockProbeThatIsRepeatedUntilItSucceedsCommits(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, commit := fixture.OpenLockedWallet(t, fixture.DBOptions{})
		err := enter(db, "e", func(tx *gorm.DB) error {
			store := fixture.GlobalHandle(db, tx)
			probe := func() error {
				return store.Clauses(clause.Locking{Strength: "UPDATE", Options: "NOWAIT"}).Take(&fixture.Wallet{}, 1).Error
			}
			if probe() == nil {
				t.Error("the first probe succeeded, want an error")
			}
			commit()
			if err := probe(); err != nil {
				return err
			}
			return fixture.AddToWallet(store, 1)
		})
		// The caller's transaction is at REPEATABLE READ, and the call has taken its snapshot before the holder's commit.
		if strings.HasSuffix(t.Name(), "/joined") && fixture.HasSnapshotIsolation(t, db) {
			fixture.RequireDriverErrorCode(t, err, "1020")
			fixture.AssertNoKey(t, db, "s", "e")
			fixture.AssertBalance(t, db, 1, 100)
			return
		}
		fixture.RequireNoError(t, err)
		fixture.AssertBalance(t, db, 1, 101)
	}, testdb.RowLocks)
}

func TestFailedLockProbeCommits(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, _ := fixture.OpenLockedWallet(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(*gorm.DB) error {
			err := db.Clauses(clause.Locking{Strength: "UPDATE", Options: "NOWAIT"}).Take(&fixture.Wallet{}, 1).Error
			if !idempotency.Transient(err) {
				t.Errorf("NOWAIT probe: got %v, want a transient error", err)
			}
			return fixture.CreditWallet(db, 2)
		}))
		fixture.AssertBalance(t, db, 2, 1)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}

func TestIgnoredConstraintViolationCommits(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenWallets(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(*gorm.DB) error {
			if db.Create(&fixture.Wallet{ID: 1}).Error == nil {
				t.Error("a duplicate wallet was accepted")
			}
			return fixture.CreditWallet(db, 1)
		}))
		fixture.AssertBalance(t, db, 1, 1)
	}, testdb.GoroutineFallback)
}

// A handler holds SQLite's only write lock, but it can still run into the lock of an attached database.
func TestIgnoredBusyDatabaseRollsBack(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		attached, commit := fixture.OpenLockedWallet(t, fixture.DBOptions{})
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: 1})
		fixture.MustExec(t, db, "ATTACH ? AS other", fixture.QueryValue[string](t, attached, "SELECT file FROM pragma_database_list WHERE name = 'main'"))
		fixture.MustExec(t, db, testdb.Of(t).ShortLockWait)
		handler := func(tx *gorm.DB) error {
			_ = fixture.CreditWallet(tx, 1)
			return nil
		}
		if err := enter(db, "e", handler); !idempotency.Transient(err) {
			fixture.RequireError(t, err, fixture.ErrNotAcknowledged)
		}
		commit()
		fixture.RequireNoError(t, enter(db, "e", handler))
		fixture.AssertBalance(t, db, 1, 101)
	}, testdb.SQLite)
}

func TestLaterResultSetsReachTheHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenWallets(t, fixture.DBOptions{DSN: testdb.Of(t).DSN(t) + "&multiStatements=true"})
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			return tx.Raw("SELECT 1; INSERT INTO wallets (id) VALUES (1)").Find(new([]int)).Error
		})
		if err == nil {
			t.Fatal("the error of the second statement was lost")
		}
		var first, second, third int
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			rows, err := tx.Raw("SELECT 1; SELECT 2, 3").Rows()
			fixture.RequireNoError(t, err)
			defer rows.Close()
			for rows.Next() {
				fixture.RequireNoError(t, rows.Scan(&first))
			}
			if rows.NextResultSet() && rows.Next() {
				fixture.RequireNoError(t, rows.Scan(&second, &third))
			}
			return rows.Err()
		}))
		if first != 1 || second != 2 || third != 3 {
			t.Errorf("got %d, %d and %d, want 1, 2 and 3", first, second, third)
		}
	}, testdb.MySQL)
}

// A claim returns ErrRetryTx to request a restart. If a handler returns it, the delivery must not restart.
func TestDeliveryNeverRestartsAfterItsHandler(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		runs := 0
		fixture.RequireFailure(t, enter(fixture.OpenDB(t, fixture.DBOptions{}), "e", func(*gorm.DB) error {
			runs++
			return store.ErrRetryTx
		}), store.ErrRetryTx)
		if runs != 1 {
			t.Errorf("got %d handler runs, want 1", runs)
		}
	})
}

func TestLaterEventOfABatchIsNotARetry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, commit := openWithLockTimeout(t)
		commit = sync.OnceFunc(commit)
		_, err := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "b"), func(_ *gorm.DB, fresh []idempotency.Event) error {
			for range fresh {
				_ = fixture.CreditWallet(db, 1)
				commit()
			}
			return nil
		})
		fixture.RequireNoError(t, err)
		fixture.AssertBalance(t, db, 1, 102)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}
