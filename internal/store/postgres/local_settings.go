package postgres

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// These statements run under a store's role and search path, so they need no privilege, and qualify every name.

// ReadSetting implements store.LocalSettings.
func (Dialect) ReadSetting(ctx context.Context, tx gorm.ConnPool, name string) (store.Setting, error) {
	isApplicationsOwn := strings.Contains(name, ".")
	setting := store.Setting{Name: name, SelectsTenant: name == "search_path" || name == "role" || isApplicationsOwn}
	err := tx.QueryRowContext(ctx, "SELECT pg_catalog.current_setting($1::text, true)", name).Scan(&setting.Value)
	return setting, err
}

// restoreDurability keeps the stricter of two levels, because the store's writes commit only with the delivery.
const restoreDurability = `(SELECT level FROM pg_catalog.unnest(ARRAY['remote_apply', 'on', 'remote_write', 'local', 'off']) AS level
  WHERE level IN (%s, pg_catalog.current_setting('synchronous_commit')) LIMIT 1)`

// RestoreSettings implements store.LocalSettings.
func (Dialect) RestoreSettings(ctx context.Context, tx gorm.ConnPool, settings []store.Setting) error {
	if len(settings) == 0 {
		return nil
	}
	var calls []string
	var args []any
	for _, setting := range settings {
		value := fmt.Sprintf("$%d::text", len(args)+2)
		if setting.Name == "synchronous_commit" {
			value = fmt.Sprintf(restoreDurability, value)
		}
		calls = append(calls, fmt.Sprintf("pg_catalog.set_config($%d::text, %s, true)", len(args)+1, value))
		args = append(args, setting.Name, setting.Value)
	}
	_, err := tx.ExecContext(ctx, "SELECT "+strings.Join(calls, ", "), args...)
	return err
}

// CloseCursors implements store.LocalSettings.
func (d Dialect) CloseCursors(ctx context.Context, tx gorm.ConnPool, names []string) error {
	if len(names) == 0 {
		return nil
	}
	var open []string
	_, err := store.ScanRows(ctx, tx, store.AppendTo(&open), "SELECT name FROM pg_catalog.pg_cursors WHERE NOT is_holdable")
	for _, name := range open {
		if err == nil && slices.Contains(names, name) {
			_, err = tx.ExecContext(ctx, "CLOSE "+d.QuoteIdent(name))
		}
	}
	return err
}

// triggersQuery lists the deferrable constraint triggers of the tables that the transaction has written to.
const triggersQuery = `SELECT pg_catalog.format('%s.%I', connamespace::regnamespace, conname), pg_catalog.bool_and(condeferred),
  CASE WHEN pg_catalog.current_setting('track_counts')::bool THEN pg_catalog.sum(pg_catalog.pg_stat_get_xact_tuples_inserted(conrelid)
    + pg_catalog.pg_stat_get_xact_tuples_updated(conrelid) + pg_catalog.pg_stat_get_xact_tuples_deleted(conrelid))::bigint END
FROM pg_catalog.pg_constraint
WHERE contype = 't' AND condeferrable AND pg_catalog.has_schema_privilege(connamespace, 'USAGE') AND conrelid = ANY (ARRAY(
  SELECT relation FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'RowExclusiveLock'))
GROUP BY 1`

// trigger is a row of triggersQuery.
type trigger struct {
	name              string
	initiallyDeferred bool
	// changes is NULL if the server does not count them.
	changes sql.NullInt64
}

func listTriggers(ctx context.Context, tx gorm.ConnPool) (triggers []trigger, err error) {
	scan := func(rows *sql.Rows) error {
		var t trigger
		err := rows.Scan(&t.name, &t.initiallyDeferred, &t.changes)
		triggers = append(triggers, t)
		return err
	}
	_, err = store.ScanRows(ctx, tx, scan, triggersQuery)
	return triggers, err
}

// CountChanges implements store.LocalSettings.
func (Dialect) CountChanges(ctx context.Context, tx gorm.ConnPool) (store.TriggerCounts, error) {
	triggers, err := listTriggers(ctx, tx)
	counts := make(store.TriggerCounts, len(triggers))
	for _, t := range triggers {
		counts[t.name] = t.changes.Int64
	}
	return counts, err
}

// RunDeferredTriggers implements store.LocalSettings. SET CONSTRAINTS ALL would also run the handler's own triggers and foreign
// keys too early, and could not be reversed.
func (Dialect) RunDeferredTriggers(ctx context.Context, tx gorm.ConnPool, before store.TriggerCounts) error {
	triggers, err := listTriggers(ctx, tx)
	if err != nil {
		return err
	}
	var statements []string
	for _, t := range triggers {
		if t.changes.Valid && t.changes.Int64 == before[t.name] {
			continue
		}
		statements = append(statements, "SET CONSTRAINTS "+t.name+" IMMEDIATE")
		if t.initiallyDeferred {
			statements = append(statements, "SET CONSTRAINTS "+t.name+" DEFERRED")
		}
	}
	if len(statements) == 0 {
		return nil
	}
	_, err = tx.ExecContext(ctx, strings.Join(statements, "; "))
	return err
}
