package postgres

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Standalone is the transaction of a standalone call: it begins and ends with the delivery. It is a store.Store too,
// whose Begin begins the next transaction where the protocol starts over.
type Standalone struct {
	Keys

	Pool    gorm.ConnPool // to begin on
	Options sql.TxOptions
	Limit   time.Duration // of a transaction whose context has no deadline; 0: none

	stop  context.CancelFunc // ends the context that has the limit
	ended bool               // COMMIT was sent
}

// Begin implements store.Store.
func (t *Standalone) Begin(ctx context.Context) (store.Tx, error) {
	t.limit(ctx)
	if err := t.begin(t.ctx); err != nil {
		return nil, startOver(err)
	}
	return t, nil
}

// limit gives the transaction a context that ends after Limit, as GORM does.
func (t *Standalone) limit(ctx context.Context) {
	t.ctx, t.stop = ctx, func() {}
	if _, limited := ctx.Deadline(); t.Limit > 0 && !limited {
		t.ctx, t.stop = context.WithTimeout(ctx, t.Limit)
	}
}

func (t *Standalone) begin(ctx context.Context) (err error) {
	if t.HandlerConn, err = gormconn.BeginTx(ctx, t.Pool, &t.Options); err != nil {
		t.stop()
		return err
	}
	t.Conn = gormconn.Unwrap(t.HandlerConn)
	return nil
}

// Claim implements store.Tx.
func (t *Standalone) Claim(key store.Key, digest []byte) (time.Time, bool, error) {
	claimedAt, won, err := t.Keys.Claim(key, digest)
	return claimedAt, won, startOver(err)
}

// Find implements store.Tx.
func (t *Standalone) Find(key store.Key) (*store.Row, error) {
	row, err := t.Keys.Find(key)
	return row, startOver(err)
}

// Commit implements store.Tx.
func (t *Standalone) Commit(_ store.Key, answer store.Response) error {
	if answer.Status != 0 {
		if err := t.complete(answer); err != nil {
			return err
		}
	}
	if err := t.ctx.Err(); err != nil {
		return fmt.Errorf("idempotency: before the commit: %w", err)
	}
	return Dialect{}.CommitError(t.end())
}

// end sends COMMIT.
func (t *Standalone) end() error {
	t.ended = true
	defer t.stop()
	err := t.Conn.(gorm.TxCommitter).Commit()
	if err != nil {
		_ = t.Conn.(gorm.TxCommitter).Rollback() // another type than *sql.Tx may leave the transaction open after a Commit that failed
	}
	return err
}

// Rollback implements store.Tx.
func (t *Standalone) Rollback() error {
	defer t.stop() // also behind a pipelined look-up, which has ended the transaction
	if t.ended || t.Conn == nil {
		return nil
	}
	if err := t.Conn.(gorm.TxCommitter).Rollback(); errors.Is(err, sql.ErrTxDone) {
		return t.endedEarly(err)
	}
	return nil // any other failure is of a broken connection, whose transaction the server rolls back
}

// endedEarly is the error of a delivery whose transaction others have ended. database/sql does so when the context
// ends, by a rollback: that is no error. Otherwise the handler has committed or rolled back, and nobody knows which.
func (k *Keys) endedEarly(err error) error {
	if k.ctx.Err() != nil {
		return nil //nolint:nilerr // it was rolled back, as it should be
	}
	return fmt.Errorf("%w: the handler, or other code, ended the transaction: %w", store.ErrOutcomeUnknown, err)
}

// startOver marks a serialization failure or a deadlock as store.ErrStartOver: a new transaction can mend it.
func startOver(err error) error {
	if err != nil && restartable(err) {
		return store.RetryTx(err)
	}
	return err
}

// CommitError says what an error of COMMIT means: nothing was kept, or nobody knows, which is ErrOutcomeUnknown.
func (Dialect) CommitError(err error) error {
	switch {
	case err == nil:
		return nil
	case CertainlyRolledBack(err) && SQLState(err) == "":
		return fmt.Errorf("idempotency: commit: %s: %w", droppedError, err)
	case CertainlyRolledBack(err):
		return fmt.Errorf("idempotency: commit: %w", err)
	case errors.Is(err, sql.ErrTxDone):
		return fmt.Errorf("%w: before the commit the handler, other code or the context's end had ended the transaction: %w", store.ErrOutcomeUnknown, err)
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// SessionIsolationQuery implements store.Dialect.
func (Dialect) SessionIsolationQuery() string { return "SHOW default_transaction_isolation" }

// CurrentRead implements store.Dialect. PostgreSQL cannot read past a snapshot; it rejects the update of a stale row.
func (Dialect) CurrentRead(query string) string { return query }
