package mysql

import "github.com/gorm-idempotency/idempotency/internal/store"

// Failures implements store.Store. There is no table of failed deliveries.
func (*Store) Failures() store.FailureLog { return nil }
