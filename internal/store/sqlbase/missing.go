package sqlbase

import "github.com/gorm-idempotency/idempotency/internal/store"

// IsMissingObject reports whether a statement needs a table or column that does not exist.
func (d *Database) IsMissingObject(err error) bool { return d.Meaning(err) == Missing }

// HasRowLocks implements store.Store.
func (d *Database) HasRowLocks() bool { return !d.OneWriter() }

// Failures implements store.Store. There is no table of failed deliveries.
func (*Database) Failures() store.FailureLog { return nil }
