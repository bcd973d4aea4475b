package postgres

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Pipelined is a Standalone on connections of the package pipeline. BEGIN travels with the claim, COMMIT with the
// answer, and ROLLBACK with the look-up: a duplicate has nothing more to do in the transaction.
type Pipelined struct{ Standalone }

// Begin implements store.Store.
func (t *Pipelined) Begin(ctx context.Context) (store.Tx, error) {
	t.limit(ctx)
	if err := t.begin(pipehint.WithClaim(t.ctx)); err != nil {
		return nil, unsent(err)
	}
	return t, nil
}

// Claim implements store.Tx. It begins another transaction where a look-up that found nobody's row has ended this one.
func (t *Pipelined) Claim(key store.Key, digest []byte) (claimedAt time.Time, won bool, err error) {
	if t.Conn == nil {
		if err := t.begin(pipehint.WithClaim(t.ctx)); err != nil {
			return claimedAt, false, unsent(err)
		}
	}
	claimedAt, won, err = t.Keys.Claim(key, digest)
	return claimedAt, won, unsent(err)
}

// Find implements store.Tx.
func (t *Pipelined) Find(key store.Key) (*store.Row, error) {
	row, err := t.lookup(pipehint.WithRollback(t.ctx), key)
	_ = t.Conn.(gorm.TxCommitter).Rollback() // gives the connection back
	t.Conn = nil
	return row, unsent(err)
}

// Commit implements store.Tx. The statement that stores the answer travels with COMMIT, before anybody could count the
// rows that it has changed. So it fails by itself unless that was one row.
func (t *Pipelined) Commit(key store.Key, answer store.Response) error {
	if answer.Status == 0 {
		return t.Standalone.Commit(key, answer)
	}
	began, rows := time.Now(), int64(1)
	_, err := t.Conn.ExecContext(pipehint.WithCommit(t.ctx), t.sql.CompleteOne, t.completion(answer)...)
	if err == nil {
		if err := t.ctx.Err(); err != nil {
			return fmt.Errorf("idempotency: before the commit: %w", err)
		}
		err = t.end()
	}
	if err != nil {
		rows = 0
	}
	t.Trace(t.ctx, began, t.sql.CompleteOne, rows, err)
	switch {
	case t.ended && !errors.Is(err, pipehint.ErrLastStatement):
		return Dialect{}.CommitError(err)
	case notOneRow(err):
		return errNotOneRow(errors.New("other than 1 row matches the claimed key"))
	}
	return statementError(storing, err)
}

// unsent marks what startOver marks, and a broken connection that BEGIN has met. Here BEGIN waits for the first
// statement, so database/sql cannot take another connection by itself.
func unsent(err error) error {
	if errors.Is(err, driver.ErrBadConn) {
		return store.RetryTx(err)
	}
	return startOver(err)
}
