package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Validate checks the idempotency_keys table using the system catalog. It returns an error if an event could be
// processed twice or stay in flight forever, because the table:
//
//   - is missing, temporary, unlogged or a view;
//   - is hidden from this role by row-level security;
//   - lacks a plain unique key on (source, event_id), or has the wrong columns;
//   - is partitioned by anything but hash;
//   - has rules, triggers, child tables or other unique indexes that could cause either problem.
//
// Unless its name has a schema, the table must be in the first schema of PostgreSQL's search path. It may hide the keys of a
// later schema only with [WithSchemaPerTenant].
//
// With [WithInbox], it also returns an error if the inbox table is missing, lacks a column, could lose a message, or is not in
// the schema of the idempotency_keys table.
//
// The error lists every problem and satisfies errors.Is(err, idempotency.ErrSchema). Any other error means that the
// catalog could not be read. Validate does not check which migrations are applied. [Warnings] also reports missing
// indexes, and tables that an HTTP API exposes.
func Validate(ctx context.Context, db *sql.DB, opts ...Option) (err error) {
	defer wrapErrorContext(ctx, &err, "validate")
	o := newOptions(opts)
	t, err := detectTarget(ctx, db, o)
	if err != nil {
		return err
	}
	return t.validate(ctx, db, o)
}

// Warnings runs [Validate], and then lists the problems that do not stop deliveries: a missing index or failures table, and
// any access of PostgreSQL's roles anon, anonymous and authenticated, as after a restore on Supabase. Each warning includes its fix.
func Warnings(ctx context.Context, db *sql.DB, opts ...Option) (warnings []string, err error) {
	defer wrapErrorContext(ctx, &err, "validate")
	o := newOptions(opts)
	t, err := detectTarget(ctx, db, o)
	if err != nil {
		return nil, err
	}
	if err := t.validate(ctx, db, o); err != nil {
		return nil, err
	}
	warnings, err = t.backend.warnings(ctx, db)
	if err != nil {
		return nil, err
	}
	if o.inbox {
		inboxWarnings, err := t.inbox().warnings(ctx, db)
		if err != nil {
			return nil, err
		}
		warnings = append(warnings, inboxWarnings...)
	}
	return warnings, nil
}

func (t *target) validate(ctx context.Context, db *sql.DB, o options) error {
	if err := t.resolveTenant(ctx, db); err != nil {
		return err
	}
	if err := t.checkNameConflict(ctx, db); err != nil {
		return err
	}
	if err := t.backend.checkSearchPath(ctx, db); err != nil {
		return err
	}
	err := t.backend.checkSchema(ctx, db)
	isReadError := err != nil && !errors.Is(err, store.ErrSchema)
	if isReadError {
		return err
	}
	if !o.inbox {
		return errors.Join(err, t.backend.checkSharedInbox(ctx, db))
	}
	return errors.Join(err, t.inbox().validate(ctx, db))
}

// resolveTenant qualifies the tables with the tenant's schema, if there is one. A table in a later schema does not count.
func (t *target) resolveTenant(ctx context.Context, db *sql.DB) error {
	if !t.schemaPerTenant {
		return nil
	}
	return t.backend.resolveSchema(ctx, db)
}

// failuresWarnings returns a warning if the failures table or its index is missing.
func (t *target) failuresWarnings(ctx context.Context, db *sql.DB) ([]string, error) {
	catalog := t.backend.catalog()
	read := store.ReadCatalog(ctx, db)
	missing, err := catalog.MissingColumns(read, t.table.Failures(), store.FailuresIdentity)
	if err != nil {
		return nil, err
	}
	if len(missing) > 0 {
		return []string{fmt.Sprintf("table %s is missing, so failed events are not recorded: %s; "+
			`if they are already applied, copy its definition from "idempotency migrate sql"`, t.table.Failures(), store.MigrateHint)}, nil
	}
	statements, err := store.MissingIndexes(read, catalog.FailuresIndex)
	return indexWarnings(statements), err
}

func indexWarnings(statements []string) []string {
	var warnings []string
	for _, statement := range statements {
		warnings = append(warnings, store.IndexProblem+statement)
	}
	return warnings
}
