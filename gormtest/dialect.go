package gormtest

import (
	"database/sql"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// dialect implements the parts of the tools that differ between databases.
type dialect interface {
	store.Dialect

	// subtractSeconds returns an expression for a timestamp column minus a number of seconds, which is its one parameter.
	subtractSeconds(column string) string

	// openPool returns a pool on the database of r.userPool that reports each statement to r.
	openPool(r *Recorder) (*sql.DB, error)

	// canOverlapHandlers reports whether two handlers can run concurrently on that pool.
	canOverlapHandlers(r *Recorder) bool

	// createJournal installs a journal in the database of r. db is a session on the user's pool. The result is valid
	// even with an error, so that the caller can drop what has been created.
	createJournal(r *Recorder, db *gorm.DB) (journal, error)

	// gateSQL returns the statements of a gate on a key table. Each call uses new locks.
	gateSQL(keys store.Table) (gateSQL, error)
}

// dialects maps the name of a GORM dialect to its implementation.
var dialects = map[string]dialect{
	"postgres": postgresDialect{},
	"mysql":    mysqlDialect{},
	"sqlite":   sqliteDialect{},
}

func dialectOf(db *gorm.DB) (dialect, error) {
	d, ok := dialects[db.Name()]
	if !ok {
		return nil, store.Unsupported(fmt.Sprintf("the dialect %q", db.Name()))
	}
	return d, nil
}
