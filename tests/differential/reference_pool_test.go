package differential

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// storePool is the pool of the reference's stores. It runs on the connection of a transaction, and gives each of its own
// transactions a savepoint. On PostgreSQL, each single statement gets one too.
type storePool struct {
	gorm.ConnPool

	errorAbortsTx  bool
	savepointCount int
	// statement is the savepoint of the last single statement, until its rows have been read.
	statement *savepointTx
}

func newStorePool(tx *gorm.DB, database testdb.Database) *storePool {
	return &storePool{ConnPool: tx.Statement.ConnPool, errorAbortsTx: database.Has(testdb.AbortOnError)}
}

// handle returns a handle on the pool, with the settings of tx.
func (p *storePool) handle(tx *gorm.DB) *gorm.DB {
	db := tx.WithContext(context.Background())
	db.ConnPool = p
	db.Statement.ConnPool = p
	return db
}

func (p *storePool) BeginTx(ctx context.Context, _ *sql.TxOptions) (gorm.ConnPool, error) {
	return p.begin(ctx)
}

func (p *storePool) begin(ctx context.Context) (*savepointTx, error) {
	p.endStatement()
	p.savepointCount++
	tx := &savepointTx{ConnPool: p.ConnPool, name: fmt.Sprint("store_", p.savepointCount)}
	_, err := tx.ExecContext(ctx, "SAVEPOINT "+tx.name)
	return tx, err
}

func (p *storePool) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	p.beginStatement(ctx)
	return p.ConnPool.ExecContext(ctx, query, args...)
}

func (p *storePool) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	p.beginStatement(ctx)
	return p.ConnPool.QueryContext(ctx, query, args...)
}

func (p *storePool) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	p.beginStatement(ctx)
	return p.ConnPool.QueryRowContext(ctx, query, args...)
}

func (p *storePool) beginStatement(ctx context.Context) {
	if p.errorAbortsTx {
		p.statement, _ = p.begin(ctx) // After an error, the statement fails too.
	}
}

// endStatement must be called once the rows of a single statement have been read. It rolls back a failed statement.
func (p *storePool) endStatement() {
	if p.statement != nil {
		_ = p.statement.Commit() // The statement has reported its own error.
		p.statement = nil
	}
}

// isAborted reports whether the connection rejects statements until a rollback.
func (p *storePool) isAborted() bool {
	if !p.errorAbortsTx {
		return false
	}
	_, err := p.ConnPool.ExecContext(context.Background(), "SELECT 1")
	return err != nil
}

// savepointTx is a transaction of a storePool.
type savepointTx struct {
	gorm.ConnPool

	name  string
	ended bool
}

// Commit rolls back if the transaction is aborted, as PostgreSQL does.
func (tx *savepointTx) Commit() error {
	if _, err := tx.ExecContext(context.Background(), "RELEASE SAVEPOINT "+tx.name); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	tx.ended = true
	return nil
}

func (tx *savepointTx) Rollback() error {
	if tx.ended {
		return sql.ErrTxDone
	}
	tx.ended = true
	_, err := tx.ExecContext(context.Background(), "ROLLBACK TO SAVEPOINT "+tx.name)
	return err
}
