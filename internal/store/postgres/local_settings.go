package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// These statements run under a store's role and search path, so they need no privilege, and qualify every name.

var _ store.LocalSettings = Dialect{}

// ReadSetting implements store.LocalSettings.
func (Dialect) ReadSetting(ctx context.Context, tx gorm.ConnPool, name string) (store.Setting, error) {
	setting := store.Setting{Name: name}
	err := tx.QueryRowContext(ctx, "SELECT pg_catalog.current_setting($1::text, true)", name).Scan(&setting.Value)
	return setting, err
}

// RestoreSettings implements store.LocalSettings.
func (Dialect) RestoreSettings(ctx context.Context, tx gorm.ConnPool, settings []store.Setting) error {
	var calls []string
	var args []any
	for _, setting := range settings {
		calls = append(calls, fmt.Sprintf("pg_catalog.set_config($%d::text, $%d::text, true)", len(args)+1, len(args)+2))
		args = append(args, setting.Name, setting.Value)
	}
	_, err := tx.ExecContext(ctx, "SELECT "+strings.Join(calls, ", "), args...)
	return err
}

// deferredTriggersQuery lists the deferred constraint triggers of the tables that the transaction has written to. SET CONSTRAINTS
// ALL would also check the handler's foreign keys too early, and could not be reversed.
const deferredTriggersQuery = `SELECT pg_catalog.string_agg(pg_catalog.format('%s.%I', connamespace::regnamespace, conname), ', ')
FROM pg_catalog.pg_constraint
WHERE contype = 't' AND condeferred AND pg_catalog.has_schema_privilege(connamespace, 'USAGE') AND conrelid = ANY (ARRAY(
  SELECT relation FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'RowExclusiveLock'))`

// RunDeferredTriggers implements store.LocalSettings.
func (Dialect) RunDeferredTriggers(ctx context.Context, tx gorm.ConnPool) error {
	var names sql.NullString
	if err := tx.QueryRowContext(ctx, deferredTriggersQuery).Scan(&names); err != nil || !names.Valid {
		return err
	}
	_, err := tx.ExecContext(ctx, "SET CONSTRAINTS "+names.String+" IMMEDIATE; SET CONSTRAINTS "+names.String+" DEFERRED")
	return err
}
