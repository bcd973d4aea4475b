package sqlbase

import (
	"context"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// boundedTimeout limits a method that store.Admin documents as bounded. Each reads a limited number of rows, so it only
// takes this long if the database is overloaded or unresponsive.
const boundedTimeout = 10 * time.Second

// AdminStore is the part of a store that [Admin] needs.
type AdminStore interface {
	CheckSchema(ctx context.Context, e store.Executor) error
	RunInTx(ctx context.Context, pool gorm.ConnPool, access store.Access, fn func(gorm.ConnPool) error) error
	IsTableInaccessible(err error) bool
}

// AdminSyntax provides the parts of the administrative queries that differ between the databases.
type AdminSyntax interface {
	// Bounded returns a SELECT statement with the limits that the server can set on its duration and its lock waits.
	Bounded(query string) string

	// SourcesQuery returns the query for a table's sources, in order. It must not read every key. Its argument is the
	// maximum number of sources.
	SourcesQuery(table string) string

	// IndexedColumnsQuery returns the query for the first column of each usable index of the key table.
	IndexedColumnsQuery() Query

	// CreateIndex returns the statement that creates the key table's index on a column.
	CreateIndex(column string) string

	// Concat returns an expression that concatenates string expressions.
	Concat(expressions ...string) string

	// ByteLength returns an expression for the number of bytes in a column.
	ByteLength(column string) string

	// Micros returns an expression for the time in a column, as microseconds since 1970.
	Micros(column string) string
}

// Admin is the part of store.Admin that MySQL and SQLite share. Its methods are in the files admin_*.go, by topic. Each
// database embeds it and adds the rest.
//
// Work that grows with the table is divided into short statements. A long one would hold a metadata lock on MySQL, and
// would block commits on a SQLite database that is not in WAL mode.
type Admin struct {
	DB     *gorm.DB
	Store  AdminStore
	Syntax AdminSyntax
	Clock  Clock
	Keys   Table

	// FailuresTable is a quoted name.
	FailuresTable string
}

// DetectsEarlyDeletion implements store.Admin.
func (Admin) DetectsEarlyDeletion() bool { return false }

// WithBoundedTimeout returns the context for a method that store.Admin documents as bounded.
func WithBoundedTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, boundedTimeout)
}

// Read calls query in a read-only transaction that sees only committed rows, and takes no row locks.
func Read[T any](ctx context.Context, a Admin, query func(Reader) (T, error)) (result T, err error) {
	err = a.Store.RunInTx(ctx, a.DB.Statement.ConnPool, store.ReadOnly, func(tx gorm.ConnPool) error {
		result, err = query(a.ReaderOn(ctx, tx))
		return err
	})
	return result, err
}

// ReadBounded is like [Read], but with time limits.
func ReadBounded[T any](ctx context.Context, a Admin, query func(Reader) (T, error)) (T, error) {
	ctx, cancel := WithBoundedTimeout(ctx)
	defer cancel()
	return Read(ctx, a, func(r Reader) (T, error) { return query(r.Bounded()) })
}
