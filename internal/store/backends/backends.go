// Package backends maps the name of a GORM dialect to its store, so that no other package has to choose one.
//
// It may import package store and its implementations.
package backends

import (
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// Set has one store per kind of database, all for the same table. Stores cache what they learn about a database, so a
// plugin keeps its Set.
type Set map[string]store.Store

// New returns the stores for a table. It does no I/O.
func New(table store.Table) Set {
	return Set{
		"postgres": postgres.New(table),
		"mysql":    mysql.New(table),
		"sqlite":   sqlite.New(table),
	}
}

// NewForMocks is [New] for the handles that use go-sqlmock.
func NewForMocks(table store.Table) Set {
	set := New(table)
	for _, keys := range set {
		keys.AdaptToMock()
	}
	return set
}

// For returns the store for the name of a GORM dialect, or an error that wraps store.ErrUnsupported.
func (s Set) For(dialect string) (store.Store, error) {
	found, supported := s[dialect]
	if !supported {
		return nil, store.Unsupported(fmt.Sprintf("dialect %q; use PostgreSQL, MySQL, MariaDB or SQLite", dialect))
	}
	return found, nil
}

var dialects = []store.Dialect{postgres.Dialect{}, mysql.Dialect{}, sqlite.Dialect{}}

// Dialects returns the dialects of all databases, to classify an error whose origin is unknown. The caller must not
// modify the slice.
func Dialects() []store.Dialect { return dialects }
