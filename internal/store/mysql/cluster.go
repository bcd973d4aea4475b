package mysql

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// clusterQuery returns one row, with a store.Cluster in the column kind. It needs no privilege. It reads the variables
// from a table because most servers do not have them.
const clusterQuery = `SELECT CASE
    WHEN SUM(UPPER(VARIABLE_NAME) = 'WSREP_ON' AND VARIABLE_VALUE = 'ON')
      AND SUM(UPPER(VARIABLE_NAME) = 'WSREP_PROVIDER' AND VARIABLE_VALUE <> 'none') THEN '` + string(store.Galera) + `'
    WHEN NOT SUM(VARIABLE_NAME = 'group_replication_group_name' AND VARIABLE_VALUE <> '') THEN ''
    WHEN SUM(VARIABLE_NAME = 'group_replication_single_primary_mode' AND VARIABLE_VALUE = 'ON') THEN '` + string(store.SinglePrimaryGroup) + `'
    WHEN SUM(VARIABLE_NAME = 'group_replication_single_primary_mode') THEN '` + string(store.MultiPrimaryGroup) + `'
    ELSE '' END AS kind
  FROM /*!80000 performance_schema.session_variables*/ /*M! information_schema.SESSION_VARIABLES*/`

// ClusterOf returns the kind of cluster that a server belongs to.
func ClusterOf(ctx context.Context, q store.Querier) (cluster store.Cluster, err error) {
	_, err = store.ScanRows(ctx, q, func(rows *sql.Rows) error { return rows.Scan(&cluster) }, clusterQuery)
	return cluster, err
}

// groupModeLifetime is how long a group is assumed to stay in single-primary mode, which an operator can change online.
const groupModeLifetime = time.Minute

// errSavepointsUnsafe rejects a call inside the application's transaction on a multi-primary group.
//
// There, a commit on another node rolls back the local transactions whose locks it needs, and their next statement fails.
// If that statement is SAVEPOINT, MySQL 8.4 forgets the rollback instead. COMMIT then succeeds without the earlier
// writes, but sends them to the other nodes. A standalone call notices, because its key is among those writes.
var errSavepointsUnsafe = store.Unsupported("a call inside an existing transaction needs a savepoint, " +
	"and on multi-primary Group Replication a savepoint can make COMMIT silently lose earlier writes; " +
	"call Do outside the transaction and write in its handler, or switch to single-primary mode")

// cluster returns the kind of cluster, or store.NoCluster until the pool has been checked.
func (b *beginner) cluster() store.Cluster {
	server, _ := b.store.checked.Server(b.params.Pool)
	return server.Cluster
}

// inspectServer is the check that precedes the first claim on a pool.
func (t *tx) inspectServer() (sqlbase.Server, error) {
	server, err := t.store.inspect(t.ctx, t.executor())
	if err != nil {
		return server, err
	}
	if server.Cluster == store.SinglePrimaryGroup {
		server.Expires = time.Now().Add(groupModeLifetime)
	}
	return server, recordPool(t.ctx, t.parameterExecutor(), server.Cluster)
}

// join begins the subtransaction of a joined call, unless its savepoint is known to be unsafe.
func (b *beginner) join(ctx context.Context) (*sql.Tx, error) {
	if b.params.InCallerTx && b.cluster() == store.MultiPrimaryGroup {
		return nil, errSavepointsUnsafe
	}
	conn, err := b.savepoint()
	if err == nil {
		return conn, nil
	}
	return nil, b.explainLostTx(ctx, fmt.Errorf("idempotency: begin: %w", err))
}

// explainLostTx takes the reason why the transaction that a call has joined accepts no more statements. Galera reports
// a conflict only to the next statement. If that was the probe of CheckTxOpen, the reason does not show the conflict.
func (b *beginner) explainLostTx(ctx context.Context, reason error) error {
	unexplained := b.params.InCallerTx && ctx.Err() == nil && !b.store.IsTransient(reason)
	if unexplained && b.isOnGalera(ctx) && b.store.CheckTxOpen(ctx, gormconn.Unwrap(b.params.Conn)) != nil {
		return asConflict(reason)
	}
	return reason
}

// isOnGalera queries the server if this is the first call on the pool.
func (b *beginner) isOnGalera(ctx context.Context) bool {
	server, checked := b.store.checked.Server(b.params.Pool)
	if !checked {
		e := store.Executor{Conn: gormconn.Unwrap(b.params.Conn), Logger: b.params.Logger}
		_ = e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&server.Cluster) }, clusterQuery) // The call fails either way.
	}
	return server.Cluster == store.Galera
}

// abortIfUnsafe rejects the call that finds out that its savepoints are unsafe, after it has set them. They may have
// hidden a rollback, so the application's transaction must not commit.
func (t *tx) abortIfUnsafe(cluster store.Cluster) error {
	if !t.params.InCallerTx || cluster != store.MultiPrimaryGroup {
		return nil
	}
	err := fmt.Errorf("%w; your transaction was rolled back", errSavepointsUnsafe)
	sharedtx.SubtxOf(t.conn).Transaction().Abort(err)
	return err
}

// clusterTx is a tx that recognizes the conflicts that its savepoints hide.
type clusterTx struct{ *tx }

// Rollback implements store.Tx.
func (t clusterTx) Rollback() error {
	interrupted := t.ctx.Err() != nil // Rollback cancels the context.
	err := t.tx.Rollback()
	if err == nil || interrupted || t.cluster() != store.Galera {
		return err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.ctx), catchUpTimeout)
	defer cancel()
	return t.explainLostTx(ctx, err)
}

// Commit implements store.Tx. See errSavepointsUnsafe for how a conflict removes its keys without an error.
func (t clusterTx) Commit(key store.Key, response store.Response) error {
	err := t.tx.Commit(key, response)
	if errors.Is(err, sqlbase.ErrKeyGone) && t.cluster() == store.MultiPrimaryGroup {
		return asConflict(err)
	}
	return err
}

// groupRejected reports whether a COMMIT that failed with commitErr has certainly not reached the group.
//
// A transaction that is too large gets the same error as one whose member leaves the group, which the other members may
// still commit. It has not committed if a member that has caught up with the group lacks its key. A member that has left
// does not catch up, but it is read-only.
//
// The error stays transient, so a batch retries once and then bisects.
func (t *tx) groupRejected(key store.Key, commitErr error) bool {
	if !t.cluster().IsGroup() || !hasNumber(recognize(commitErr), erReplicationHook) {
		return false
	}
	var row *store.Row
	var readOnly bool
	err := t.readCluster(t.ctx, func(ctx context.Context, e store.Executor) (err error) {
		row, err = t.store.keys.Find(ctx, e, key, OnlyCommitted(t.store.keys.Name))
		if err != nil {
			return err
		}
		return e.Query(ctx, func(rows *sql.Rows) error { return rows.Scan(&readOnly) }, "SELECT @@read_only")
	})
	return err == nil && row == nil && !readOnly
}

// catchUpTimeout limits the wait for a node to apply the commits of the others.
const catchUpTimeout = 10 * time.Second

// causalReads is a session variable, and the value with which a query first waits for all earlier commits in the cluster.
type causalReads struct{ variable, value string }

var causalReadsOf = map[store.Cluster]causalReads{
	store.Galera:             {variable: "wsrep_sync_wait", value: "1"},
	store.SinglePrimaryGroup: {variable: "group_replication_consistency", value: "'BEFORE'"},
	store.MultiPrimaryGroup:  {variable: "group_replication_consistency", value: "'BEFORE'"},
}

func (c causalReads) enable() string {
	return "SET @idempotency_reads = @@" + c.variable + ", " + c.variable + " = " + c.value
}

func (c causalReads) restore() string {
	return "SET " + c.variable + " = @idempotency_reads, @idempotency_reads = NULL"
}

var _ store.ClusterReader = (*beginner)(nil)

// CanReadCluster implements store.ClusterReader.
func (b *beginner) CanReadCluster() bool { return !b.isJoined() && b.cluster().HasManyWriters() }

// FindInCluster implements store.ClusterReader.
func (b *beginner) FindInCluster(ctx context.Context, key store.Key) (row *store.Row, err error) {
	err = b.readCluster(ctx, func(ctx context.Context, e store.Executor) (err error) {
		row, err = b.store.keys.Find(ctx, e, key, OnlyCommitted(b.store.keys.Name))
		return err
	})
	return row, err
}

// FindBatchInCluster implements store.ClusterReader.
func (b *beginner) FindBatchInCluster(ctx context.Context, source string, keys []store.BatchKey) ([]store.KeyState, error) {
	batch := sqlbase.NewBatch(source, keys)
	err := b.readCluster(ctx, func(ctx context.Context, e store.Executor) error {
		return b.store.keys.FindBatch(ctx, e, batch, OnlyCommitted(b.store.keys.Name))
	})
	return batch.States(), err
}

// readCluster calls read on a connection with causal reads. If it cannot restore the session, the connection is discarded.
//
// A transaction is the one way to reserve a connection that every kind of pool offers. It is ended on the server first,
// because a node does not catch up inside a transaction.
//
// A lookup thus takes six statements. It runs only after a failed handler or commit, and before a WithBefore function.
func (b *beginner) readCluster(ctx context.Context, read func(context.Context, store.Executor) error) error {
	const operation = "look up the key in the cluster"
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	conn, err := gormconn.BeginTx(ctx, b.params.Conn, nil)
	if err != nil {
		return err
	}
	defer func() { _ = gormconn.Rollback(conn) }()

	e := store.Executor{Conn: gormconn.Unwrap(conn), Logger: b.params.Logger}
	if _, err := e.Exec(ctx, "ROLLBACK"); err != nil {
		return wrapError(operation, err)
	}
	setting := causalReadsOf[b.cluster()]
	keepConnection := sqltx.DiscardOnEnd(e.Conn)
	if _, err := e.Exec(ctx, setting.enable()); err != nil {
		return wrapError(operation, err)
	}
	readErr := read(ctx, e)
	if _, err := e.Exec(ctx, setting.restore()); err == nil {
		keepConnection()
	}
	return readErr
}
