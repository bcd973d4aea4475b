package transactions

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These tests cover what a handler can reach through its tx without GORM's callbacks.

const insertOrderSQL = "INSERT INTO orders (event) VALUES ('e')"

// execRaw sends a statement as sqlc or gorm.io/gen does.
func execRaw(db *gorm.DB, statement string) error {
	_, err := db.Statement.ConnPool.ExecContext(db.Statement.Context, statement)
	return err
}

func TestHandlerThatIgnoresTheEndOfItsTransactionStoresNothing(t *testing.T) {
	t.Parallel()
	ends := map[string]func(tx *gorm.DB){
		"Commit":           func(tx *gorm.DB) { tx.Commit() },
		"Rollback":         func(tx *gorm.DB) { tx.Rollback() },
		"Begin and Commit": func(tx *gorm.DB) { tx.Begin().Commit() },
		"raw COMMIT":       func(tx *gorm.DB) { _ = execRaw(tx, "COMMIT") },
		"raw ROLLBACK":     func(tx *gorm.DB) { _ = execRaw(tx, "ROLLBACK") },
	}
	fixture.EachOf(t, []string{"Do", "joined", "nested", "DoBatch", "Handler"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, end := range ends {
			err := enter(db, name, func(tx *gorm.DB) error {
				fixture.AssertNoError(t, fixture.WriteOrder(tx))
				end(tx.WithContext(tx.Statement.Context))
				_ = fixture.WriteOrder(tx)
				return nil
			})
			if err == nil || errors.Is(err, idempotency.ErrOutcomeUnknown) {
				t.Errorf("%s: got error %v, want a rollback", name, err)
			}
			fixture.AssertOrderCount(t, db, "e", 0)
			fixture.AssertKeyCount(t, db, "s", 0)
		}
	})
}

func TestRawWriteOutlastsAStoresFailedStatement(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "INSERT INTO orders (id, event) VALUES (1000, 'old')")
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			readThroughStore(t, db, tx)
			fixture.AssertNoError(t, execRaw(tx, insertOrderSQL))
			if db.WithContext(tx.Statement.Context).Exec("INSERT INTO orders (id, event) VALUES (1000, 'old')").Error == nil {
				t.Error("the duplicate was inserted")
			}
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

// In plain GORM that pool is the application's, whose writes survive a rollback.
func TestWriteOnThePoolOfTxIsRefused(t *testing.T) {
	t.Parallel()
	uses := map[string]func(ctx context.Context, pool *sql.DB) error{
		"Exec": func(ctx context.Context, pool *sql.DB) error {
			_, err := pool.ExecContext(ctx, insertOrderSQL)
			return err
		},
		"a function that may write": func(ctx context.Context, pool *sql.DB) error {
			_, err := pool.ExecContext(ctx, "SELECT log_failure()")
			return err
		},
		"Begin": func(ctx context.Context, pool *sql.DB) error {
			_, err := pool.BeginTx(ctx, nil)
			return err
		},
	}
	fixture.EachOf(t, []string{"Do", "joined", "nested"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, use := range uses {
			err := enter(db, name, func(tx *gorm.DB) error {
				pool, err := tx.DB()
				fixture.RequireNoError(t, err)
				fixture.AssertNoError(t, pool.PingContext(t.Context()))
				fixture.AssertError(t, use(t.Context(), pool), idempotency.ErrRefused)
				return nil
			})
			fixture.AssertError(t, err, idempotency.ErrRefused)
			fixture.AssertKeyCount(t, db, "s", 0)
		}
	})
}

// renamingTx is the transaction of a custom pool that rewrites statements.
type renamingTx struct {
	gorm.ConnPool
	gorm.TxCommitter
}

func (tx *renamingTx) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	return tx.ConnPool.ExecContext(ctx, strings.Replace(query, "'e'", "'renamed'", 1), args...)
}

// The store for SQLite removes such a wrapper.
func TestWrapperOfACustomPoolSeesTheStatementsOnTx(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openCustomPool(t, func(tx *sql.Tx) gorm.ConnPool { return &renamingTx{ConnPool: tx, TxCommitter: tx} })
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error { return tx.Exec(insertOrderSQL).Error }))
		fixture.AssertOrderCount(t, db, "renamed", 1)
	}, testdb.Server)
}
