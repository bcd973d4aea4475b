package mysql

import (
	"context"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// catchUpTimeout limits the wait for a node to apply the commits of the others.
const catchUpTimeout = 10 * time.Second

// causalReads is a session variable, and the value with which a query first waits for all earlier commits in the cluster.
type causalReads struct{ variable, value string }

var causalReadsOf = map[store.Cluster]causalReads{
	store.Galera:            {variable: "wsrep_sync_wait", value: "1"},
	store.MultiPrimaryGroup: {variable: "group_replication_consistency", value: "'BEFORE'"},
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
