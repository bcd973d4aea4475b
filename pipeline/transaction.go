package pipeline

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// transaction is a transaction that the library began. It commits and rolls back like a pgx transaction, which cannot
// be used here because creating one sends BEGIN immediately.
type transaction struct {
	// ctx is the context of BeginTx. As in pgx, it also applies to COMMIT and ROLLBACK.
	ctx  context.Context
	conn *conn

	// last is the statement to send together with COMMIT, if any.
	last *statement
}

type statement struct {
	query string
	args  []any
}

// Commit implements driver.Tx.
func (t *transaction) Commit() error {
	defer t.detach()
	tag, err := t.sendCommit()
	if err != nil {
		_ = t.Rollback() // This does nothing if the transaction has already ended.
		return err
	}
	if tag.String() == "ROLLBACK" {
		return pgx.ErrTxCommitRollback
	}
	return nil
}

func (t *transaction) sendCommit() (pgconn.CommandTag, error) {
	pgxConn := t.conn.Conn()
	if t.last == nil {
		return pgxConn.Exec(t.ctx, "commit")
	}
	if pgxConn.IsClosed() {
		return pgconn.CommandTag{}, fmt.Errorf("%w: %w", pipehint.ErrLastStatement, driver.ErrBadConn)
	}
	batch := &pgx.Batch{}
	batch.Queue(t.last.query, t.last.args...)
	batch.Queue("commit")
	results := pgxConn.SendBatch(t.ctx, batch)
	tag, err := readCommit(results)
	err = t.conn.closeBatch(results, err)
	if err != nil && t.wasNotSent(err) {
		err = fmt.Errorf("%w: %w", pipehint.ErrLastStatement, err)
	}
	return tag, err
}

// wasNotSent reports whether pgx has rejected a batch without sending it, as when it cannot encode an argument. The
// transaction is then still open, which proves that COMMIT has not run.
func (t *transaction) wasNotSent(err error) bool {
	const inTransaction = 'T'
	_, fromServer := errors.AsType[*pgconn.PgError](err)
	pgConn := t.conn.Conn().PgConn()
	return !fromServer && !pgConn.IsClosed() && pgConn.TxStatus() == inTransaction
}

// readCommit reads the results of the last statement and of COMMIT.
//
// If the server rejects the statement, it skips the rest of the batch and the transaction can only be rolled back. But
// an error does not always come from the server: a connection pooler that loses its server connection sends an error
// instead of the first result, even though the server may have executed both statements.
func readCommit(results pgx.BatchResults) (pgconn.CommandTag, error) {
	_, err := results.Exec()
	if err == nil {
		return results.Exec()
	}
	if _, fromServer := errors.AsType[*pgconn.PgError](err); fromServer && postgres.CertainlyRolledBack(err) {
		err = fmt.Errorf("%w: %w", pipehint.ErrLastStatement, err)
	}
	return pgconn.CommandTag{}, err
}

// Rollback implements driver.Tx. If ROLLBACK fails, it closes the connection, which makes the server roll back.
func (t *transaction) Rollback() error {
	defer t.detach()
	if t.conn.isIdle() {
		return nil
	}
	if _, err := t.conn.Conn().Exec(t.ctx, "rollback"); err != nil {
		t.conn.discard()
		return fmt.Errorf("roll back: %w", err)
	}
	return nil
}

// detach clears the connection's transaction state.
func (t *transaction) detach() {
	t.conn.pendingBegin = ""
	t.conn.tx = nil
}
