package mysql

import (
	"cmp"
	"context"
	"database/sql"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/weakmap"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Galera rolls a transaction back if it blocks a replicated write or a schema change, and reports that to its current or
// next statement. But MariaDB responds to the preparation of a SELECT before it looks for such a conflict, and then drops
// the error. The session continues without a transaction: each later write commits by itself, and COMMIT succeeds.
// Before 10.6.21, 10.11.11 and 11.4.5, it does the same for a write (MDEV-35446).
//
// By default, the driver prepares every statement that has arguments. On Galera, this file prepares such a query instead,
// and checks that the transaction is still open before it runs. A later check would miss a stored function that writes.
// Turning autocommit off is no alternative: a handler could still skip an event because it misses a row that it has written.
//
// The queries of a handler, and of a joined claim, get here through package sharedtx. The library's other statements get here
// through guarded. The application's queries in its own transaction never get here, so checkCallerTx keeps keys and messages
// out of a transaction that prepares them.

// errHiddenRollback takes the place of the error that the server has dropped.
var errHiddenRollback = asConflict(errors.New("idempotency: the transaction ended while the server prepared a query"))

var errCallerPrepares = store.Unsupported("on Galera, a prepared statement in your own transaction can make COMMIT silently lose " +
	"the earlier writes; add interpolateParams=true to the DSN and turn GORM's PrepareStmt off, or call Do outside the transaction " +
	"and write in its handler: see docs/reference/scale-out.md#your-own-transactions-on-galera")

// poolKind is how far a pool is affected.
type poolKind int

const (
	unknownPool         poolKind = iota
	unaffectedPool               // The server is not MariaDB in a Galera cluster.
	interpolatingGalera          // The DSN has interpolateParams, so only GORM's PrepareStmt prepares.
	preparingGalera              // The driver prepares each statement that has arguments.
)

// poolKinds does not depend on a table, so the stores of all plugins and inboxes share it.
var poolKinds weakmap.Map[poolKind]

func kindOf(pool gorm.ConnPool) poolKind {
	if !isComparable(pool) {
		return unknownPool
	}
	kind, _ := poolKinds.Load(pool)
	return kind
}

func isComparable(pool gorm.ConnPool) bool { return gormconn.CheckComparable(pool) == nil }

// GuardQuery implements store.QueryGuard.
func (Dialect) GuardQuery(ctx context.Context, pool, tx gorm.ConnPool, query string) (store.QueryTarget, error) {
	if kindOf(pool) != preparingGalera {
		return store.QueryTarget{Conn: tx}, nil
	}
	_, isPlainTx := tx.(*sql.Tx) // The application's own type may rewrite a query, so it must not be bypassed.
	if !isPlainTx || sqltext.ReadsRowCount(query) {
		if sqltext.IsDataChange(query) { // A check afterwards would come too late, and would replace its ROW_COUNT.
			return store.QueryTarget{Conn: tx}, nil
		}
		return store.QueryTarget{Conn: tx, AfterResult: func() error { return checkAfterResult(ctx, tx) }}, nil
	}
	statement, err := tx.PrepareContext(ctx, query)
	if err != nil {
		return store.QueryTarget{}, err
	}
	target := store.QueryTarget{Conn: statementConn{ConnPool: tx, statement: statement}, AfterResult: statement.Close}
	if err := checkTxOpen(ctx, tx); err != nil {
		return store.QueryTarget{}, target.Finish(err)
	}
	return target, nil
}

// checkTxOpen returns a conflict if the server has no transaction on the connection of tx.
func checkTxOpen(ctx context.Context, tx gorm.ConnPool) error {
	var isOpen bool
	scan := func(rows *sql.Rows) error { return rows.Scan(&isOpen) }
	if _, err := store.ScanRows(ctx, tx, scan, "SELECT 1 /*M! AND @@in_transaction*/"); err != nil {
		return err
	}
	if !isOpen {
		return errHiddenRollback
	}
	return nil
}

// checkAfterResult is checkTxOpen without a SELECT, which would replace the query's FOUND_ROWS. It takes two round trips.
func checkAfterResult(ctx context.Context, tx gorm.ConnPool) error {
	if (Dialect{}).CheckTxOpen(ctx, tx) != nil {
		return cmp.Or(ctx.Err(), errHiddenRollback)
	}
	return nil
}

// guarded keeps the library's own statements from hiding the rollback of e's transaction. With the plain driver, they are
// not prepared in the first place.
func guarded(e store.Executor) store.Executor {
	if hasPlainDriver(e.Pool) {
		return inlining(e)
	}
	if kindOf(e.Pool) == preparingGalera && isUnsharedTx(e.Conn) {
		e.Guard = Dialect{}
	}
	return e
}

// isUnsharedTx reports whether conn is a transaction whose statements bypass package sharedtx.
func isUnsharedTx(conn gorm.ConnPool) bool {
	return gormconn.InTransaction(conn) && sharedtx.SubtxOf(conn) == nil
}

// checkCallerTx rejects a write in the application's own transaction, if that prepares its statements on Galera. The library
// sees neither those statements nor the COMMIT, so it could not report that the write was lost.
func checkCallerTx(pool gorm.ConnPool, prepareStmt bool) error {
	kind := kindOf(pool)
	if kind == preparingGalera || kind == interpolatingGalera && prepareStmt {
		return errCallerPrepares
	}
	return nil
}

// checkJoinedWrite is checkCallerTx for an operation without a claim, such as adding a message. e may be in any transaction.
func (s *Store) checkJoinedWrite(ctx context.Context, e store.Executor) error {
	if !s.isInCallerTx(e) {
		return nil
	}
	if err := inspectPool(ctx, e); err != nil {
		return err
	}
	return checkCallerTx(e.Pool, e.PrepareStmt)
}

// guardedInCallerTx is guarded for a read without a claim. It leaves e unchanged unless that is in the application's transaction
// on Galera.
func (s *Store) guardedInCallerTx(ctx context.Context, e store.Executor) (store.Executor, error) {
	if !s.isInCallerTx(e) {
		return e, nil
	}
	if err := inspectPool(ctx, e); err != nil {
		return e, err
	}
	if kindOf(e.Pool) != preparingGalera {
		return e, nil
	}
	return guarded(e), nil
}

// isInCallerTx reports whether e is in a transaction that the application has begun, and has a Pool that can be inspected.
func (s *Store) isInCallerTx(e store.Executor) bool {
	return isComparable(e.Pool) && isUnsharedTx(e.Conn) && !s.IsMock()
}

// inspectPool takes the place of the schema check in a process that has not claimed a key, and may never do so.
func inspectPool(ctx context.Context, e store.Executor) error {
	if kindOf(e.Pool) != unknownPool {
		return nil
	}
	var value string
	scan := func(rows *sql.Rows) error { return rows.Scan(new(string), &value) }
	_, err := store.ScanRows(ctx, e.Conn, scan, "SHOW VARIABLES LIKE 'wsrep_on'")
	err = recognize(err)
	mayHaveEndedTx := Dialect{}.IsTransient(err) || Dialect{}.IsInterrupted(err)
	switch {
	case mayHaveEndedTx:
		return err
	case err != nil:
		return nil //nolint:nilerr // A proxy, or a mock behind a wrapper, has rejected the query. The operation works without it.
	case value != "ON":
		return recordPool(ctx, e, store.NoCluster)
	}

	err = checkTxOpen(ctx, e.Conn)
	if errors.Is(err, errHiddenRollback) {
		// The library has prepared nothing yet. DDL may have committed the transaction, as in a migration tool.
		return recordGalera(ctx, e)
	}
	if err != nil {
		return err
	}
	return recordPool(ctx, e, store.Galera)
}

// recordPool adds the pool of e to poolKinds. It sends nothing unless cluster is Galera. e must not inline arguments.
func recordPool(ctx context.Context, e store.Executor, cluster store.Cluster) error {
	if cluster != store.Galera {
		poolKinds.Swap(e.Pool, unaffectedPool)
		return nil
	}
	if err := recordGalera(ctx, e); err != nil {
		return err
	}
	if kindOf(e.Pool) != preparingGalera || !gormconn.InTransaction(e.Conn) {
		return nil
	}

	// No query has been checked so far.
	err := checkTxOpen(ctx, e.Conn)
	if subtx := sharedtx.SubtxOf(e.Conn); subtx != nil && errors.Is(err, errHiddenRollback) {
		subtx.Transaction().Abort(err)
	}
	return err
}

// recordGalera adds the pool of e, which leads to a Galera node, to poolKinds.
func recordGalera(ctx context.Context, e store.Executor) error {
	probed, err := probeDriver(ctx, e)
	switch {
	case err != nil:
		return wrapError("check the driver", err)
	case !probed.isMariaDB:
		poolKinds.Swap(e.Pool, unaffectedPool)
	case probed.interpolates:
		poolKinds.Swap(e.Pool, interpolatingGalera)
	default:
		poolKinds.Swap(e.Pool, preparingGalera)
	}
	return nil
}
