package mysql

import (
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// Store is the key table in MySQL or MariaDB.
type Store struct {
	*sqlbase.Database

	table store.Table
}

var _ store.Store = (*Store)(nil)

// New returns the store for a table.
func New(table store.Table) *Store {
	return &Store{Database: sqlbase.New(Dialect{}, table), table: table}
}
