package store

import (
	"cmp"
	"context"

	"gorm.io/gorm"
)

// Cluster is a kind of replicated cluster. Package doctor documents the values for users.
type Cluster string

// The kinds of cluster.
const (
	NoCluster          Cluster = ""
	Galera             Cluster = "galera"
	SinglePrimaryGroup Cluster = "group-replication-single-primary"
	MultiPrimaryGroup  Cluster = "group-replication-multi-primary"
)

// IsGroup reports whether the cluster uses MySQL's Group Replication.
func (c Cluster) IsGroup() bool { return c == SinglePrimaryGroup || c == MultiPrimaryGroup }

// HasManyWriters reports whether several nodes accept writes. Their locks are local, so each of them can claim the same
// key. The first to commit wins, and the cluster rolls the others back.
func (c Cluster) HasManyWriters() bool { return c == Galera || c == MultiPrimaryGroup }

// ClusterReader is implemented by the [Beginner] of a database that can have many writers. Its lookups see every commit
// that precedes them, on any node. They must be called while the Beginner has no transaction.
type ClusterReader interface {
	// CanReadCluster reports whether the call is standalone, on a cluster with many writers. If not, the other methods
	// must not be called. It does no I/O, and may be false until the first claim or lookup.
	CanReadCluster() bool

	// FindInCluster returns the committed row of a key, or nil.
	FindInCluster(ctx context.Context, key Key) (*Row, error)

	// FindBatchInCluster takes the arguments of [Tx.ClaimBatch], and reports Stored for the keys that have a committed
	// row. The rows have no Response.
	FindBatchInCluster(ctx context.Context, source string, keys []BatchKey) ([]KeyState, error)
}

// QueryGuard protects a transaction that the database can roll back without an error while it prepares a query.
type QueryGuard interface {
	// GuardQuery returns where to send a statement that has arguments, so that such a rollback of tx becomes a conflict.
	// It does no I/O for a pool that is not affected.
	GuardQuery(ctx context.Context, pool, tx gorm.ConnPool, query string) (QueryTarget, error)
}

// QueryTarget is where one statement is sent, once. Finish must follow, before the connection's next statement.
type QueryTarget struct {
	Conn gorm.ConnPool

	// AfterResult may be nil.
	AfterResult func() error
}

// Finish takes the statement's error once its result is closed, and returns the error to report.
func (t QueryTarget) Finish(err error) error {
	if t.AfterResult == nil {
		return err
	}
	return cmp.Or(err, t.AfterResult())
}
