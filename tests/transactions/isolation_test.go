package transactions

import (
	"crypto/rand"
	"database/sql"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// openRepeatableRead opens one connection whose own isolation level is REPEATABLE READ, as is MySQL's default.
func openRepeatableRead(t *testing.T, options fixture.DBOptions) (db *gorm.DB, commit func()) {
	t.Helper()
	db, commit = fixture.OpenLockedWallet(t, options)
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		fixture.MustExec(t, db, "SET default_transaction_isolation = 'repeatable read'")
	}
	return db, commit
}

func TestConfiguredIsolationAppliesToEveryEntryPoint(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		for _, level := range []sql.IsolationLevel{idempotency.ConnectionIsolation, sql.LevelRepeatableRead} {
			db, commit := openRepeatableRead(t, fixture.DBOptions{Config: idempotency.Config{Isolation: level}})
			fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
				fixture.AssertBalance(t, tx, 1, 0)
				commit()
				fixture.AssertBalance(t, tx, 1, 0)
				return nil
			}))
			fixture.RequireNoError(t, enter(db, "e", fixture.MustNotRun(t)))
		}
	}, testdb.RowLocks)
}

// Two goroutines of a handler each read and then write a row, which REPEATABLE READ makes safe on PostgreSQL.
func TestConnectionIsolationProtectsInnerTransactions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		level := fixture.PerDatabase[sql.IsolationLevel]{Postgres: sql.LevelDefault, MySQL: idempotency.ConnectionIsolation}.Of(t)
		db, _ := openRepeatableRead(t, fixture.DBOptions{Config: idempotency.Config{Isolation: level}})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			return fixture.RunConcurrently(20, func(int) error {
				return store.Transaction(func(tx *gorm.DB) error { return fixture.CreditWallet(tx, 2) })
			})
		}))
		fixture.AssertBalance(t, db, 2, 20)
	}, testdb.RowLocks)
}

// withStrictIsolation returns a DSN whose connections prevent lost updates.
func withStrictIsolation(t *testing.T, dsn string) string {
	t.Helper()
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return fixture.WithParameter(dsn, "default_transaction_isolation", "serializable")
	}
	if strings.Contains(fixture.QueryValue[string](t, fixture.OpenDB(t, fixture.DBOptions{DSN: dsn}), "SELECT VERSION()"), "MariaDB") {
		return fixture.WithParameter(dsn, "innodb_snapshot_isolation", "ON")
	}
	return fixture.WithParameter(dsn, "transaction_isolation", "'SERIALIZABLE'")
}

// creditConcurrently runs two handlers that both read a balance before either writes it, and retries a conflict. It
// returns how many of the two increments remain.
func creditConcurrently(t *testing.T, db *gorm.DB, enter fixture.EntryPoint) int {
	t.Helper()
	fixture.MustExec(t, db, "UPDATE wallets SET balance = 0")
	var bothRead sync.WaitGroup
	bothRead.Add(2)
	var errs [2]error
	_ = fixture.RunConcurrently(2, func(i int) error {
		errs[i] = enter(db, rand.Text(), func(tx *gorm.DB) error {
			var w fixture.Wallet
			fixture.AssertNoError(t, tx.Take(&w, 1).Error)
			bothRead.Done()
			bothRead.Wait()
			return tx.Model(&w).Update("balance", w.Balance+1).Error
		})
		return nil
	})
	for _, err := range errs {
		if idempotency.Transient(err) {
			err = enter(db, rand.Text(), func(tx *gorm.DB) error { return fixture.CreditWallet(tx, 1) })
		}
		fixture.RequireNoError(t, err)
	}
	return fixture.QueryValue[int](t, db, "SELECT balance FROM wallets WHERE id = 1")
}

// Two concurrent handlers keep the updates that db.Transaction keeps, unless the application has asked for less.
func TestConcurrentHandlersBehaveAsInTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		defaultDSN := testdb.Of(t).DSN(t)
		strictDSN := withStrictIsolation(t, defaultDSN)
		fixture.OpenWallets(t, fixture.DBOptions{DSN: defaultDSN})
		for _, dsn := range []string{defaultDSN, strictDSN} {
			inGORM := creditConcurrently(t, fixture.OpenWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard}), viaPlainTransaction)
			if dsn == strictDSN && inGORM != 2 {
				t.Fatalf("db.Transaction kept %d updates at the strict level, want 2", inGORM)
			}
			kept := map[sql.IsolationLevel]int{sql.LevelDefault: inGORM, sql.LevelReadCommitted: 1, idempotency.ConnectionIsolation: inGORM}
			if testdb.Of(t).Has(testdb.MySQL) {
				delete(kept, sql.LevelDefault) // It is refused.
			}
			for level, want := range kept {
				db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Isolation: level}})
				if got := creditConcurrently(t, db, fixture.ViaDo); got != want {
					t.Errorf("%v on %s: kept %d updates, want %d", level, dsn, got, want)
				}
			}
		}
	}, testdb.RowLocks)
}
