package tests

import (
	"crypto/rand"
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// openRepeatableRead opens one connection whose own isolation level is REPEATABLE READ, as is MySQL's default.
func openRepeatableRead(t *testing.T, options dbOptions) (db *gorm.DB, commit func()) {
	t.Helper()
	db, commit = openLockedWallet(t, options)
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		mustExec(t, db, "SET default_transaction_isolation = 'repeatable read'")
	}
	return db, commit
}

func TestConfiguredIsolationAppliesToEveryEntryPoint(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		for _, level := range []sql.IsolationLevel{idempotency.ConnectionIsolation, sql.LevelRepeatableRead} {
			db, commit := openRepeatableRead(t, dbOptions{config: idempotency.Config{Isolation: level}})
			requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
				assertBalance(t, tx, 1, 0)
				commit()
				assertBalance(t, tx, 1, 0)
				return nil
			}))
			requireNoError(t, enter(db, "e", mustNotRun(t)))
		}
	}, testdb.RowLocks)
}

func TestConnectionIsolationKeepsGapLocks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for level, want := range map[sql.IsolationLevel]int64{sql.LevelReadCommitted: 2, idempotency.ConnectionIsolation: 1} {
			db := openDB(t, dbOptions{config: idempotency.Config{Isolation: level}})
			var bothRead sync.WaitGroup
			bothRead.Add(2)
			_ = runConcurrently(2, func(i int) error { // With gap locks, one of the two is a deadlock victim.
				return viaDo(db, fmt.Sprint(i), func(tx *gorm.DB) error {
					booked := tx.Clauses(forUpdate).Find(&[]order{}, "event = 'e'")
					bothRead.Done()
					bothRead.Wait()
					if booked.RowsAffected > 0 {
						return nil
					}
					return writeOrder(tx)
				})
			})
			assertOrderCount(t, db, "e", want)
		}
	}, testdb.MySQL)
}

// Two goroutines of a handler each read and then write a row, which REPEATABLE READ makes safe on PostgreSQL.
func TestConnectionIsolationProtectsInnerTransactions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		level := perDatabase[sql.IsolationLevel]{postgres: sql.LevelDefault, mysql: idempotency.ConnectionIsolation}.of(t)
		db, _ := openRepeatableRead(t, dbOptions{config: idempotency.Config{Isolation: level}})
		requireNoError(t, viaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			return runConcurrently(20, func(int) error {
				return store.Transaction(func(tx *gorm.DB) error { return creditWallet(tx, 2) })
			})
		}))
		assertBalance(t, db, 2, 20)
	}, testdb.RowLocks)
}

// hasSnapshotIsolation reports whether db is on MariaDB with innodb_snapshot_isolation, as it is by default from 11.6.2.
func hasSnapshotIsolation(t *testing.T, db *gorm.DB) bool {
	t.Helper()
	return testdb.Of(t).Has(testdb.MySQL) && queryValue[bool](t, db, "SELECT 0 /*M! + @@innodb_snapshot_isolation*/")
}

// withStrictIsolation returns a DSN whose connections prevent lost updates.
func withStrictIsolation(t *testing.T, dsn string) string {
	t.Helper()
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		return withParameter(dsn, "default_transaction_isolation", "serializable")
	}
	if strings.Contains(queryValue[string](t, openDB(t, dbOptions{dsn: dsn}), "SELECT VERSION()"), "MariaDB") {
		return withParameter(dsn, "innodb_snapshot_isolation", "ON")
	}
	return withParameter(dsn, "transaction_isolation", "'SERIALIZABLE'")
}

// creditConcurrently runs two handlers that both read a balance before either writes it, and retries a conflict. It
// returns how many of the two increments remain.
func creditConcurrently(t *testing.T, db *gorm.DB, enter entryPoint) int {
	t.Helper()
	mustExec(t, db, "UPDATE wallets SET balance = 0")
	var bothRead sync.WaitGroup
	bothRead.Add(2)
	var errs [2]error
	_ = runConcurrently(2, func(i int) error {
		errs[i] = enter(db, rand.Text(), func(tx *gorm.DB) error {
			var w wallet
			assertNoError(t, tx.Take(&w, 1).Error)
			bothRead.Done()
			bothRead.Wait()
			return tx.Model(&w).Update("balance", w.Balance+1).Error
		})
		return nil
	})
	for _, err := range errs {
		if idempotency.Transient(err) {
			err = enter(db, rand.Text(), func(tx *gorm.DB) error { return creditWallet(tx, 1) })
		}
		requireNoError(t, err)
	}
	return queryValue[int](t, db, "SELECT balance FROM wallets WHERE id = 1")
}

// Two concurrent handlers keep the updates that db.Transaction keeps, unless the application has asked for less.
func TestConcurrentHandlersBehaveAsInTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		defaultDSN := testdb.Of(t).DSN(t)
		strictDSN := withStrictIsolation(t, defaultDSN)
		openWallets(t, dbOptions{dsn: defaultDSN})
		for _, dsn := range []string{defaultDSN, strictDSN} {
			inGORM := creditConcurrently(t, openWithConfig(t, dsn, &gorm.Config{Logger: logger.Discard}), viaPlainTransaction)
			if dsn == strictDSN && inGORM != 2 {
				t.Fatalf("db.Transaction kept %d updates at the strict level, want 2", inGORM)
			}
			kept := map[sql.IsolationLevel]int{sql.LevelDefault: inGORM, sql.LevelReadCommitted: 1, idempotency.ConnectionIsolation: inGORM}
			if testdb.Of(t).Has(testdb.MySQL) && inGORM == 2 {
				delete(kept, sql.LevelDefault) // It is refused.
			}
			for level, want := range kept {
				db := openDB(t, dbOptions{dsn: dsn, config: idempotency.Config{Isolation: level}})
				if got := creditConcurrently(t, db, viaDo); got != want {
					t.Errorf("%v on %s: kept %d updates, want %d", level, dsn, got, want)
				}
			}
		}
	}, testdb.RowLocks)
}
