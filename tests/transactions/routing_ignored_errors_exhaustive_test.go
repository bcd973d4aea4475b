//go:build exhaustive

package transactions

import (
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestIgnoredStatementTimeoutRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := fixture.OpenLockedWallet(t, fixture.DBOptions{})
		fixture.RequireSQLState(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "SET LOCAL statement_timeout = '2s'") // It also applies to the statements before the write.
			_ = fixture.CreditWallet(fixture.GlobalHandle(db, tx), 1)
			return nil
		}), "57014")
		fixture.AssertNoKey(t, db, "s", "e")
	}, testdb.PostgreSQL)
}

// PostgreSQL caches 64 subtransaction IDs per transaction. A store that reads before each write stays within that
// limit, and a failed read is still rolled back individually.
func TestReadThenWriteStaysWithinSubtransactionLimit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, driver := range map[string]func(string) gorm.Dialector{"pgx": testdb.Of(t).Dialector, "pipeline": pipeline.Open} {
			db := fixture.OpenDB(t, fixture.DBOptions{Dialector: driver(testdb.Of(t).DSN(t))})
			const writes = 300
			_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
				for n := range writes {
					if err := db.Where("event = ?", fmt.Sprint(n)).FirstOrCreate(&fixture.Order{Event: fmt.Sprint(n)}).Error; err != nil {
						return err
					}
					if n%50 == 0 && db.Exec("SELECT 1 / (count(*) - count(*)) FROM orders").Error == nil {
						t.Error("the invalid read succeeded, want an error")
					}
				}
				if used := fixture.QueryValue[int](t, tx, "SELECT count(DISTINCT xmin::text) FROM orders"); used > 64 {
					t.Errorf("%s: %d writes used %d transaction IDs, want at most 64", name, writes, used)
				}
				return nil
			})
			fixture.RequireNoError(t, err)
			if got := fixture.QueryValue[int](t, db, "SELECT count(DISTINCT event) FROM orders"); got != writes {
				t.Errorf("%s: got %d committed writes, want %d", name, got, writes)
			}
		}
	}, testdb.PostgreSQL, testdb.GoroutineFallback)
}

func TestLockTimeoutFailsTheDeliveryDespiteARetry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, credit := range recoverableCredits {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db, commit := openWithLockTimeout(t)
				err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					_ = credit(db, tx)
					return nil
				})
				if !idempotency.Transient(err) {
					t.Fatalf("without a retry: got %v, want a transient error", err)
				}
				err = fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					if credit(db, tx) == nil {
						t.Error("the first attempt succeeded, want a lock timeout")
					}
					commit()
					return credit(db, tx)
				})
				if !idempotency.Transient(err) {
					t.Fatalf("with a retry: got %v, want a transient error", err)
				}
				fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error { return credit(db, tx) }))
				fixture.AssertBalance(t, db, 1, 101)
			})
		}
	}, testdb.RowLocks)
}

// recoverableCredits add 1 to wallet 1, in ways that leave the transaction usable after an error.
var recoverableCredits = map[string]func(db, tx *gorm.DB) error{
	"global handle": func(db, tx *gorm.DB) error { return fixture.CreditWallet(fixture.GlobalHandle(db, tx), 1) },
	"savepoint": func(_, tx *gorm.DB) error {
		return tx.Transaction(func(tx *gorm.DB) error { return fixture.CreditWallet(tx, 1) })
	},
	"locking read": func(db, tx *gorm.DB) error {
		return fixture.GlobalHandle(db, tx).Transaction(func(tx *gorm.DB) error {
			if err := tx.Clauses(fixture.ForUpdate).Take(&fixture.Wallet{}, 1).Error; err != nil {
				return err
			}
			return fixture.CreditWallet(tx, 1)
		})
	},
	"without GORM": func(db, tx *gorm.DB) error {
		_, err := db.ConnPool.ExecContext(tx.Statement.Context, "UPDATE wallets SET balance = balance + 1 WHERE id = 1")
		return err
	},
	"inner delivery": func(_, tx *gorm.DB) error {
		return fixture.ViaDo(tx, "inner", func(tx *gorm.DB) error { return fixture.CreditWallet(tx, 1) })
	},
}
