package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// Up applies every migration that is not recorded as applied, each in a transaction of its own, and then checks the
// table as [Validate] does, but for triggers: they may be right, and a service that migrates as it starts must start.
// If there is nothing to apply it only reads, and a role without the right to create will do. A table that AutoMigrate
// has made is taken over as it is, and so is one that a later version of the library has migrated.
//
// Deliveries go on while a table in use is migrated. A large one gets its new index at the end, outside of a
// transaction, which takes a minute for some ten million keys. If that fails, or ctx ends, Up succeeds all the same,
// and the next one tries again.
//
// Several processes may call it at once: see the package's documentation. It waits for the others as long as ctx and
// the role's lock_timeout and statement_timeout let it. db stays open, and one connection is enough. It must lead to
// the primary server. The schema must exist.
//
// If a migration fails, nothing of it remains, those before it stay applied, and the next Up continues with it. An
// error that satisfies errors.Is(err, idempotency.ErrSchema) means that the application has its own table with that
// name (see [WithTable]), or that the table is unusable although all migrations are recorded as applied.
func Up(ctx context.Context, db *sql.DB, opts ...Option) (err error) {
	defer explain(&err, "migrate up")
	o := gather(opts)
	t, err := find(ctx, db, o)
	if err != nil {
		return err
	}
	if err := t.checkNameConflict(ctx, db); err != nil {
		return err
	}
	if err := t.fits(); err != nil {
		return err
	}
	if !t.versioned {
		if err := t.run(ctx, db, t.on.createVersions()); err != nil {
			return fmt.Errorf("create the table %s: %w", t.versions, mayNot(err))
		}
	}
	provider, err := t.provider(db)
	if err != nil {
		return err
	}
	applied, err := provider.UpTo(ctx, t.lastTransactional())
	if partial := (*goose.PartialError)(nil); errors.As(err, &partial) {
		applied = partial.Applied
		err = fmt.Errorf("migration %d failed, and nothing of it remains: %w", partial.Failed.Source.Version, mayNot(partial.Err))
	}
	o.tell(t.migrations(), applied...)
	if err != nil {
		return err
	}
	// Another process may have created the table with other partitions since this one looked.
	if err := t.on.look(ctx, db); err != nil {
		return err
	}
	if err := t.fits(); err != nil {
		return err
	}
	if err := t.on.check(ctx, db); err != nil && !postgres.IsTriggerWarning(err) {
		return fmt.Errorf("every migration is recorded as applied in %[1]s, but %[2]w; if somebody dropped the table, "+
			"drop %[1]s too and migrate again", t.versions, err)
	}
	if t.on.buildIndexes(ctx, db) {
		// This only records that the indexes exist. A role that may not write the record must still be able to start.
		recorded, _ := provider.Up(ctx)
		o.tell(t.migrations(), recorded...)
	}
	return nil
}

// lastTransactional returns the version of the newest migration that runs in a transaction.
func (t *target) lastTransactional() (version int64) {
	for _, m := range t.migrations() {
		if !m.concurrent {
			version = m.version
		}
	}
	return version
}

func (t *target) isConcurrent(version int64) bool {
	return slices.ContainsFunc(t.migrations(), func(m migration) bool { return m.version == version && m.concurrent })
}

// Down rolls back the newest applied migration, as goose's down command does, and does nothing if none is recorded as
// applied. Rolling back the first one drops the table with every key in it: an event that is delivered again afterwards
// takes effect again. PostgreSQL's migration 3 only completes migration 2, so Down rolls them back together.
func Down(ctx context.Context, db *sql.DB, opts ...Option) (err error) {
	defer explain(&err, "migrate down")
	o := gather(opts)
	t, err := find(ctx, db, o)
	if err != nil || !t.versioned {
		return err
	}
	if err := t.checkNameConflict(ctx, db); err != nil {
		return err
	}
	provider, err := t.provider(db)
	if err != nil {
		return err
	}
	result, err := provider.Down(ctx)
	if err == nil && t.isConcurrent(result.Source.Version) {
		o.tell(t.migrations(), result)
		result, err = provider.Down(ctx)
	}
	switch {
	case errors.Is(err, goose.ErrNoNextVersion):
		return nil
	case errors.Is(err, goose.ErrVersionNotFound):
		return fmt.Errorf("the newest migration that is recorded in %s is of a later version of this library: roll it back with that version", t.versions)
	case err != nil:
		return mayNot(err)
	}
	o.tell(t.migrations(), result)
	return nil
}

// A MigrationStatus tells whether one migration is applied.
type MigrationStatus struct {
	Version   int64
	Name      string    // the file's name in FS
	AppliedAt time.Time // zero if it is not applied
}

// Applied reports whether the migration is recorded as applied.
func (s MigrationStatus) Applied() bool { return !s.AppliedAt.IsZero() }

// Status lists the migrations in ascending order. It only reads, and tells what is recorded: [Validate] tells whether
// the table is usable.
func Status(ctx context.Context, db *sql.DB, opts ...Option) (list []MigrationStatus, err error) {
	defer explain(&err, "migration status")
	t, err := find(ctx, db, gather(opts))
	if err != nil {
		return nil, err
	}
	for _, m := range t.migrations() {
		var stamp any
		if t.versioned {
			err := db.QueryRowContext(ctx, t.on.GetMigrationByVersion(t.quoted(t.versions)), m.version).Scan(&stamp, new(bool))
			if err != nil && !errors.Is(err, sql.ErrNoRows) {
				return nil, err
			}
		}
		at, _ := stamp.(time.Time)
		if seconds, ok := stamp.(int64); ok {
			at = time.Unix(seconds, 0)
		}
		list = append(list, MigrationStatus{Version: m.version, Name: m.name, AppliedAt: at})
	}
	return list, nil
}

// Validate reads the catalogue and refuses a table on which an event could take effect twice or be stuck for ever: one
// that is missing, temporary, unlogged, a view, hidden from this role by row-level security, without a plain unique key
// on (source, event_id), with wrong columns, partitioned by anything but hash, or with rules, triggers, heirs or other
// unique indexes that do so. The table is found as a claim finds it, through the search path unless its name has a
// schema.
//
// Its error names everything that is wrong and satisfies errors.Is(err, idempotency.ErrSchema); any other error says
// that the catalogue could not be read. It does not ask which migrations are applied. [Warnings] also reports
// missing indexes.
func Validate(ctx context.Context, db *sql.DB, opts ...Option) (err error) {
	defer explain(&err, "validate")
	_, err = validTarget(ctx, db, gather(opts))
	return err
}

// validTarget returns the target if its table is usable.
func validTarget(ctx context.Context, db *sql.DB, o options) (*target, error) {
	t, err := recognise(ctx, db, o)
	if err != nil {
		return nil, err
	}
	if err := t.checkNameConflict(ctx, db); err != nil {
		return nil, err
	}
	return t, t.on.check(ctx, db)
}

// mayNot says what to do about a missing right.
func mayNot(err error) error {
	if postgres.SQLState(err) == "42501" || strings.Contains(fmt.Sprint(err), "Error 1142") { // PostgreSQL's, MySQL's
		return fmt.Errorf("%w: let a role migrate that owns the table and may create in its schema; the service's role needs no more than docs/migrations.md grants", err)
	}
	return err
}

// explain says what was called.
func explain(err *error, call string) {
	if *err != nil {
		*err = fmt.Errorf("idempotency: %s: %w", call, *err)
	}
}
