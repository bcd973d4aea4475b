package mysql

import (
	"context"
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// beginner implements store.Beginner. It has the settings that all attempts of one call share.
type beginner struct {
	store  *Store
	params store.ClaimParams

	// timeout limits a transaction whose context has no deadline. Zero means no limit.
	timeout time.Duration

	// savepoint begins a subtransaction of the caller's transaction. It is nil for a standalone call.
	savepoint func() (*sql.Tx, error)
}

func (b *beginner) isJoined() bool { return b.savepoint != nil }

// Begin implements store.Beginner. A standalone call delays BEGIN until tx.open, because a lookup needs no transaction.
func (b *beginner) Begin(ctx context.Context, waitUntil time.Time) (store.Tx, error) {
	t := &tx{beginner: b, waitUntil: waitUntil}
	if b.isJoined() {
		conn, err := b.join(ctx)
		if err != nil {
			return nil, err
		}
		t.conn = conn
	}
	if _, hasDeadline := ctx.Deadline(); b.timeout > 0 && !hasDeadline {
		t.ctx, t.cancel = context.WithTimeout(ctx, b.timeout)
	} else {
		t.ctx, t.cancel = context.WithCancel(ctx)
	}
	return clusterTx{tx: t}, nil
}

// open begins the transaction unless it is open.
func (t *tx) open() error {
	if t.conn != nil {
		return nil
	}
	conn, err := gormconn.BeginTx(t.ctx, t.params.Conn, &sql.TxOptions{Isolation: t.params.Isolation})
	if err != nil {
		return err
	}
	t.conn = conn
	return nil
}

// checkSchema checks the table and finds out the kind of cluster, once per pool.
func (t *tx) checkSchema() error {
	server, err := t.store.checked.EnsureServer(t.params.Pool, t.inspectServer)
	if err != nil {
		return err
	}
	return t.abortIfUnsafe(server.Cluster)
}

// locksGaps reports whether a locking read of an absent key may block the claims of its neighbours. It may above READ
// COMMITTED, and so also if the isolation level is unknown.
func (b *beginner) locksGaps() bool {
	return b.params.Isolation == sql.LevelDefault || b.params.Isolation > sql.LevelReadCommitted
}
