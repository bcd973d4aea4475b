package sqlbase

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// transaction is that of one call: its own, or a part of one that other code has begun. It is a store.Store too.
type transaction struct {
	on   *Database
	call call
	ctx  context.Context
	stop context.CancelFunc
	tx   gorm.ConnPool // nil before it has begun, and behind its end

	claimed []string // the ids
	held    bool     // a statement has met another transaction
}

type call struct {
	store.ClaimParams

	Asks  bool
	Limit time.Duration
	Until time.Time
	Open  func() (*sql.Tx, error)
}

// Standalone implements store.Store.
func (d *Database) Standalone(p store.StandaloneParams) store.Beginner {
	p.Logger = quiet{p.Logger, d}
	return &transaction{on: d, call: call{ClaimParams: p.ClaimParams, Limit: p.Timeout}}
}

// Joined implements store.Store.
func (d *Database) Joined(p store.JoinedParams) store.Beginner {
	p.Logger = quiet{p.Logger, d}
	return &transaction{on: d, call: call{ClaimParams: p.ClaimParams, Open: p.Savepoint}}
}

// RunInTx implements store.Store.
func (d *Database) RunInTx(ctx context.Context, pool gorm.ConnPool, access store.Access, fn func(gorm.ConnPool) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	tx, err := d.Begin(ctx, pool, access.TxOptions())
	if err != nil {
		return err
	}
	defer func() { _ = gormconn.Rollback(tx) }()
	if err := fn(tx); err != nil {
		d.DiscardIfReadOnly(pool, tx, err)
		return err
	}
	if access == store.ReadOnly {
		return nil
	}
	return d.Commit(tx)
}

func (t *transaction) joined() bool { return t.call.Open != nil }

// locksGaps reports whether a locking read of a key that is not there may keep the claims of its neighbours waiting.
func (t *transaction) locksGaps() bool {
	return t.call.Isolation == sql.LevelDefault || t.call.Isolation > sql.LevelReadCommitted
}

// Begin implements store.Store. A standalone call begins with its claim: a look-up before that needs no transaction.
func (t *transaction) Begin(ctx context.Context, waitUntil time.Time) (store.Tx, error) {
	*t = transaction{on: t.on, call: t.call}
	t.call.Asks = false
	t.call.Until = waitUntil
	if t.joined() {
		tx, err := t.call.Open()
		if err != nil {
			return nil, fmt.Errorf("idempotency: begin: %w", err)
		}
		t.tx = tx
	}
	if _, limited := ctx.Deadline(); t.call.Limit > 0 && !limited {
		t.ctx, t.stop = context.WithTimeout(ctx, t.call.Limit)
	} else {
		t.ctx, t.stop = context.WithCancel(ctx)
	}
	return t, nil
}

func (t *transaction) begin() (err error) {
	if t.tx == nil {
		skipsWriteLock := t.call.Asks && t.on.OneWriter()
		t.tx, err = t.on.Begin(t.ctx, t.call.Conn, &sql.TxOptions{Isolation: t.call.Isolation, ReadOnly: skipsWriteLock})
	}
	return err
}

func (t *transaction) executor() store.Executor {
	if t.tx == nil {
		return store.Executor{Conn: gormconn.Unwrap(t.call.Conn), Logger: t.call.Logger}
	}
	return store.Executor{Conn: gormconn.Unwrap(t.tx), Logger: t.call.Logger}
}

// WriteLockStatement returns a statement that takes the single writer's lock and changes nothing.
func (d *Database) WriteLockStatement() string { return "DELETE FROM " + d.name + " WHERE FALSE" }

// check looks at the table, once for each pool. These databases take a claim also where it means nothing: in an engine
// without transactions, or by a collation for which two ids are one.
func (t *transaction) check() error {
	if err := gormconn.CheckComparable(t.call.Pool); err != nil {
		return err
	}
	if _, right := t.on.checked.Load(t.call.Pool); right {
		return nil
	}
	if t.on.OneWriter() && t.tx != nil && !t.call.Asks { // a transaction that has read cannot wait for its turn to write
		if _, err := t.executor().Exec(t.ctx, t.on.WriteLockStatement()); err != nil {
			return t.on.explain("claim key", err)
		}
	}
	err := t.on.CheckSchema(t.ctx, t.executor())
	if err == nil {
		t.on.checked.Store(t.call.Pool, true)
	}
	return err
}

// keyLocked reports whether a claim or a lookup failed because another transaction holds one of its keys. Reads
// outside a transaction take no row locks.
func (t *transaction) keyLocked(err error) bool {
	return t.on.Meaning(err) == Locked && t.tx != nil && !t.on.TableLocked(t.ctx, t.executor(), t.on.name)
}

// try runs a claim or a lookup, and translates its error for the protocol. A lock on the whole table or database does
// not mean that this event is in flight: the call retries here, and fails at the end of its wait.
func (t *transaction) try(step func() error) error {
	for {
		err := step()
		switch held := t.on.Meaning(err) == Locked; {
		case t.keyLocked(err):
			t.held = true
			return nil
		case !held && !t.joined() && t.on.IsTransient(err) && !isDialError(err):
			return store.RetryTx(err)
		case !held || t.joined() || time.Now().After(t.call.Until):
			return err
		case t.tx != nil:
			_ = gormconn.Rollback(t.tx)
			t.tx = nil
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// isDialError reports whether the server is unreachable. Each restart would then cost another connect timeout.
func isDialError(err error) bool {
	var network *net.OpError
	return errors.As(err, &network) && network.Op == "dial"
}

// Conn implements store.Tx.
func (t *transaction) Conn() gorm.ConnPool { return t.tx }

// Commit implements store.Tx.
func (t *transaction) Commit(key store.Key, answer store.Response) error {
	if err := t.complete(key.Source, answer); err != nil {
		return err
	}
	if err := t.ctx.Err(); err != nil {
		return fmt.Errorf("idempotency: before the commit: %w", err)
	}
	defer t.stop()
	tx := t.tx
	if t.tx = nil; t.joined() {
		return t.on.explain("release the savepoint", gormconn.Commit(tx))
	}
	return t.on.Commit(gormconn.Unwrap(tx))
}

// Rollback implements store.Tx. Where that of a standalone call fails, the transaction has ended already, or ends with
// its connection.
func (t *transaction) Rollback() error {
	defer t.stop()
	if t.tx == nil {
		return nil
	}
	if err := gormconn.Rollback(t.tx); t.joined() {
		return err
	}
	return nil
}

// quiet keeps those errors out of the log by which a database says that somebody has the key.
type quiet struct {
	logger.Interface

	on Dialect
}

func (q quiet) Trace(ctx context.Context, began time.Time, statement func() (string, int64), err error) {
	if meaning := q.on.Meaning(err); meaning == Locked || meaning == DuplicateKey {
		err = nil
	}
	q.Interface.Trace(ctx, began, statement, err)
}
