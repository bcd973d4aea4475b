package idempotency

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/internal/delivery/failurelog"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// database is a kind of database, with the table of keys in it.
type database interface {
	store.Dialect

	// Own begins the transactions of a standalone call, and Part those of a joined one.
	Own(c store.Call) store.Beginner
	Part(c store.Call) store.Beginner

	// Lookup is the row of a key, or nil.
	Lookup(ctx context.Context, e store.Executor, key store.Key) (*store.Record, error)

	// Forget deletes a key, and reports whether it was there.
	Forget(ctx context.Context, e store.Executor, key store.Key) (found bool, err error)

	// CheckSchema says what is wrong with the table.
	CheckSchema(ctx context.Context, e store.Executor) error

	// Sweep sweeps the table.
	Sweep(retention store.RetentionPolicy, together store.TxRunner) store.Sweep

	// Begin begins a transaction for the library's own statements. The caller ends ctx afterwards.
	Begin(ctx context.Context, conn gorm.ConnPool, options *sql.TxOptions) (gorm.ConnPool, error)

	// Commit ends it. An error means that nothing was kept, or wraps ErrOutcomeUnknown.
	Commit(tx gorm.ConnPool) error

	// Adopt fits a handle, and its model of the table, to the database.
	Adopt(db *gorm.DB, model *schema.Schema)
}

// failureList is a database that lists events which have failed.
type failureList interface {
	failurelog.Table

	// SweepFailures deletes one batch of expired and resolved failures, and reports whether more may be left.
	SweepFailures(ctx context.Context, q store.Querier, retention time.Duration) (more bool, err error)

	// Reason says what an error of the server's is, without what a payload may have put into the text. It is "" for the
	// errors of others.
	Reason(err error) string
}

var _ failureList = (*postgres.Store)(nil)

// databases are those that a plugin can be registered on, by the names of GORM's dialects.
func databases(table store.Table) map[string]database {
	return map[string]database{
		"postgres": postgres.New(table),
		"mysql":    sqlbase.New(mysql.Dialect{}, table),
		"sqlite":   sqlbase.New(sqlite.Dialect{}, table),
	}
}

// servers tell the errors of all databases apart.
var servers = []store.Dialect{postgres.Dialect{}, mysql.Dialect{}, sqlite.Dialect{}}

// databaseOf is the kind of database that a handle is on.
func (p *Plugin) databaseOf(db *gorm.DB) (database, error) {
	if found, known := p.databases[db.Name()]; known {
		return found, nil
	}
	return nil, store.Unsupported(fmt.Sprintf("the dialect %q: keys are stored in PostgreSQL, MySQL, MariaDB or SQLite", db.Name()))
}
