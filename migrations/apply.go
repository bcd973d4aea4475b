package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Up applies the required migrations and checks the tables before it attempts the optional ones, so that it can give up
// on those at any time. Every migration ends in commitMigration.

const (
	// slowStep is how long a step runs before Up logs that it is waiting.
	slowStep = 5 * time.Second

	// startupReserve is how much of its deadline an optional step leaves to the caller.
	startupReserve = 2 * time.Second
)

var errPartlyApplied = errors.New(`only some of its columns and indexes exist: add the others as in "idempotency migrate sql --inbox"`)

// applyRequired applies the pending migrations that are not optional.
func (t *target) applyRequired(ctx context.Context, db *sql.DB, o options) error {
	if err := o.logIfSlow(ctx, "creating the version table", func() error { return t.ensureVersionTable(ctx, db) }); err != nil {
		return err
	}
	for _, m := range t.migrations() {
		if m.isOptional() {
			continue
		}
		if err := t.runIfPending(ctx, db, o, m); err != nil {
			return t.withTimeoutHint(err)
		}
	}
	return t.protect(ctx, db)
}

// protect runs each time, because a new partition, a restored dump or a grant on all tables can expose the tables again.
func (t *target) protect(ctx context.Context, db *sql.DB) error {
	script := stripAnnotations(t.backend.protectionSQL())
	if script == "" {
		return nil
	}
	if err := t.backend.execScript(ctx, db, script); err != nil {
		return fmt.Errorf("protect the tables: %w", t.withPrivilegeHint(err))
	}
	return nil
}

// applyOptional applies the optional migrations. If one has to be left to a later run, it logs the consequence and the cause.
func (t *target) applyOptional(ctx context.Context, db *sql.DB, o options) {
	for _, m := range t.migrations() {
		if !m.isOptional() {
			continue
		}
		err := t.attempt(ctx, db, o, m)
		if err == nil {
			continue
		}
		err = t.withTimeoutHint(err)
		switch {
		case errors.Is(err, errOtherBuilder):
			o.inform(ctx, errOtherBuilder.Error()+", so this run skips them; let it finish before you repair an index")
		case m.version == privilegesVersion:
			o.warn(ctx, "the tables are protected, but that is not recorded until you migrate again: "+err.Error())
		default:
			o.warn(ctx, "deliveries work, but an index may be missing until you migrate again: "+err.Error())
		}
		return // The next migration depends on this one.
	}
}

// attempt runs an optional migration. It gives up before ctx expires, because the caller may need ctx to finish starting.
func (t *target) attempt(ctx context.Context, db *sql.DB, o options, m migration) error {
	if deadline, ok := ctx.Deadline(); ok {
		reserve := min(startupReserve, time.Until(deadline)/2)
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline.Add(-reserve))
		defer cancel()
	}
	if m.concurrent { // Even if it is recorded, an index may have been dropped since.
		step := fmt.Sprintf("the index build of migration %d", m.version)
		if err := o.logIfSlow(ctx, step, func() error { return t.backend.buildIndexes(ctx, db, m) }); err != nil {
			return fmt.Errorf("%s did not finish: %w", step, t.withPrivilegeHint(err))
		}
	}
	return store.WithContextError(ctx, t.runIfPending(ctx, db, o, m))
}

// runIfPending applies a migration and reports it. If the migration is recorded, it only reads.
func (t *target) runIfPending(ctx context.Context, db *sql.DB, o options, m migration) error {
	recorded, err := t.isRecorded(ctx, db, m.version)
	if recorded || err != nil {
		return err
	}
	start := time.Now()
	if err := o.logIfSlow(ctx, fmt.Sprint("migration ", m.version), func() error { return t.apply(ctx, db, m) }); err != nil {
		return fmt.Errorf("migration %d failed and was not applied: %w", m.version, t.withPrivilegeHint(err))
	}
	o.notify(m, time.Since(start))
	return nil
}

// apply applies and records a migration. Most wait for as long as ctx and the session's settings allow.
func (t *target) apply(ctx context.Context, db *sql.DB, m migration) error {
	if m.isOptional() || m.version == orderingVersion {
		return t.backend.applyWithTimeout(ctx, db, m)
	}
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	return t.commitMigration(ctx, tx, m)
}

// commitMigration applies and records a migration under the migration lock. It always ends tx.
func (t *target) commitMigration(ctx context.Context, tx *sql.Tx, m migration) error {
	defer func() { _ = tx.Rollback() }()
	if err := t.backend.execScript(ctx, tx, t.backend.lockSQL()); err != nil {
		return err
	}
	if !m.isOptional() {
		if err := t.runUnlessResultExists(ctx, tx, m); err != nil {
			return err
		}
	}
	if err := t.backend.execScript(ctx, tx, t.backend.recordVersionSQL(m.version)); err != nil {
		return err
	}
	return tx.Commit()
}

// runUnlessResultExists skips a migration that another tool or process has applied. IF NOT EXISTS is not enough, because
// such a statement locks its table even if it has nothing to do.
func (t *target) runUnlessResultExists(ctx context.Context, tx *sql.Tx, m migration) error {
	query := "SELECT " + t.backend.resultCondition(m.version)
	var exists bool
	if err := tx.QueryRowContext(ctx, query).Scan(&exists); err != nil || exists {
		return err
	}
	if err := t.backend.execScript(ctx, tx, m.up); err != nil {
		return err
	}
	if m.version != orderingVersion {
		return nil // Up checks the tables next.
	}

	// MySQL's file takes one column, and one index, as proof of the others.
	if err := tx.QueryRowContext(ctx, query).Scan(&exists); err != nil || exists {
		return err
	}
	return errPartlyApplied
}

// logIfSlow calls run, and logs a warning while it takes long.
func (o options) logIfSlow(ctx context.Context, step string, run func() error) error {
	logged := make(chan struct{})
	timer := time.AfterFunc(slowStep, func() {
		defer close(logged)
		o.warn(ctx, fmt.Sprintf("%s is still in progress after %v; it may be waiting for a backup, a long transaction "+
			"or another migration", step, slowStep))
	})
	err := run()
	if !timer.Stop() {
		<-logged
	}
	return err
}
