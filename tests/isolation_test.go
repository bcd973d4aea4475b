package tests

import (
	"database/sql"
	"fmt"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"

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
		for level, want := range map[sql.IsolationLevel]int64{sql.LevelDefault: 2, idempotency.ConnectionIsolation: 1} {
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

func TestLoweredIsolationIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		lockingRead := func(tx *gorm.DB) error { return tx.Clauses(forUpdate).Take(&wallet{}, 2).Error }
		for level, want := range map[sql.IsolationLevel]int{
			sql.LevelDefault:                1,
			sql.LevelReadCommitted:          0,
			idempotency.ConnectionIsolation: 0,
		} {
			logs := &logRecorder{}
			db, _ := openRepeatableRead(t, dbOptions{
				gorm:   gorm.Config{Logger: logs},
				config: idempotency.Config{Isolation: level},
			})
			requireNoError(t, viaDo(db, "plain", func(tx *gorm.DB) error { return viaDo(tx, "inner", writeOrder) }))
			if warnings := logs.linesAt("warn"); len(warnings) > 0 {
				t.Errorf("without a locking read: got warnings %q, want none", warnings)
			}
			requireNoError(t, viaDo(db, "first", lockingRead))
			requireNoError(t, viaDo(db, "second", lockingRead))
			if warnings := logs.linesAt("warn"); strings.Count(fmt.Sprint(warnings), "Config.Isolation") != want {
				t.Errorf("%v: got %q, want %d warnings", level, warnings, want)
			}
		}
	}, testdb.RowLocks)
}

// Two goroutines of a handler each read and then write a row, which REPEATABLE READ makes safe on PostgreSQL.
func TestConnectionIsolationProtectsInnerTransactions(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openRepeatableRead(t, dbOptions{config: idempotency.Config{Isolation: idempotency.ConnectionIsolation}})
		requireNoError(t, viaDo(db, "e", func(*gorm.DB) error {
			return runConcurrently(20, func(int) error {
				return db.Transaction(func(tx *gorm.DB) error { return creditWallet(tx, 2) })
			})
		}))
		assertBalance(t, db, 2, 20)
	}, testdb.RowLocks, testdb.GoroutineFallback)
}
