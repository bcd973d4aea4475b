package sqlite

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// admin implements store.Admin.
type admin struct{ sqlbase.Admin }

// Admin implements store.Store.
func (s *Store) Admin(db *gorm.DB) store.Admin {
	return admin{Admin: sqlbase.Admin{DB: db, Store: s}}
}

// Health implements store.Admin. It uses no transaction, because even a read-only BEGIN may wait for the write lock.
func (a admin) Health(ctx context.Context, retention store.RetentionPolicy) (*store.HealthReport, error) {
	return store.RunHealthChecks(ctx, a.HealthChecks(a.DB.Statement.ConnPool, retention)...)
}
