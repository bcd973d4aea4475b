package postgres

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Joined is the transaction of a joined call: a part of one that other code has begun. Its Rollback goes back to a
// savepoint.
type Joined struct {
	Keys

	Around any                     // the transaction
	Open   func() (*sql.Tx, error) // begins the part

	tx    *sql.Tx
	ended bool
}

// Begin implements store.Store.
func (t *Joined) Begin(ctx context.Context) (_ store.Tx, err error) {
	t.ctx, t.unlocked = ctx, t.Locks.spent(t.Around)
	if t.tx, err = t.Open(); err != nil {
		return nil, fmt.Errorf("idempotency: begin: %w", err)
	}
	t.Conn, t.HandlerConn = t.tx, t.tx
	return t, nil
}

// Commit implements store.Tx.
func (t *Joined) Commit(_ store.Key, answer store.Response) error {
	if answer.Status != 0 {
		if err := t.complete(answer); err != nil {
			return err
		}
	}
	if err := t.ctx.Err(); err != nil {
		return fmt.Errorf("idempotency: before the savepoint's release: %w", err)
	}
	t.ended = true
	if err := t.tx.Commit(); err != nil {
		if errors.Is(err, sql.ErrTxDone) {
			return t.endedEarly(err)
		}
		return fmt.Errorf("idempotency: release the savepoint: %w", err)
	}
	t.Locks.spend(t.Around, max(1, t.batch))
	return nil
}

// Rollback implements store.Tx. It goes back even if the delivery's context has ended: the caller's may not have, and
// what the handler wrote must not be committed with their transaction.
func (t *Joined) Rollback() error {
	if t.ended {
		return nil
	}
	if err := t.tx.Rollback(); !errors.Is(err, sql.ErrTxDone) {
		return err
	}
	return t.endedEarly(sql.ErrTxDone)
}
