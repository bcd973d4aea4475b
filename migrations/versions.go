package migrations

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"

	"github.com/pressly/goose/v3"
	"github.com/pressly/goose/v3/database"
)

// commonVersionQueries are the methods of goose's dialect.Querier that are the same for every database. The version
// table has goose's columns, so that the goose CLI can read it.
type commonVersionQueries struct{}

// TableExists keeps goose from creating the version table. It would do so without the migration lock, and retry every
// failure for three seconds, including a missing privilege.
func (commonVersionQueries) TableExists(string) string { return `SELECT true` }

// ListMigrations implements dialect.Querier.
func (commonVersionQueries) ListMigrations(name string) string {
	return `SELECT version_id, is_applied FROM ` + name + ` ORDER BY id DESC`
}

// GetLatestVersion implements dialect.Querier.
func (commonVersionQueries) GetLatestVersion(name string) string {
	return `SELECT max(version_id) FROM ` + name
}

// isRecorded reports whether the version table has a version. It fails if that table does not exist.
func (t *target) isRecorded(ctx context.Context, db *sql.DB, version int64) (recorded bool, err error) {
	query := "SELECT " + t.recordedCondition(version)
	if err := db.QueryRowContext(ctx, query).Scan(&recorded); err != nil {
		return false, fmt.Errorf("read the applied versions: %w", err)
	}
	return recorded, nil
}

// recordedCondition is isRecorded as SQL.
func (t *target) recordedCondition(version int64) string {
	return fmt.Sprintf("EXISTS (SELECT 1 FROM %s WHERE version_id = %d)", t.quoteTable(t.versionTable), version)
}

// readHasVersions sets t.hasVersions. It fails if the version table does not exist.
func (t *target) readHasVersions(ctx context.Context, db *sql.DB) (err error) {
	t.hasVersions, err = t.isRecorded(ctx, db, 0)
	return err
}

// ensureVersionTable creates the version table if it is missing, or restores its version 0 if it was emptied.
func (t *target) ensureVersionTable(ctx context.Context, db *sql.DB) error {
	if t.hasVersions {
		return nil
	}
	if err := t.backend.execScript(ctx, db, t.backend.createVersionTableSQL()); err != nil {
		return fmt.Errorf("create table %s: %w", t.versionTable, t.withPrivilegeHint(err))
	}
	return nil
}

// appliedAt returns when a version was applied, or the zero time if it is not recorded.
func (t *target) appliedAt(ctx context.Context, db *sql.DB, version int64) (time.Time, error) {
	if !t.hasVersions {
		return time.Time{}, nil
	}
	var timestamp any
	query := t.backend.GetMigrationByVersion(t.quoteTable(t.versionTable))
	err := db.QueryRowContext(ctx, query, version).Scan(&timestamp, new(bool))
	if err != nil && !errors.Is(err, sql.ErrNoRows) {
		return time.Time{}, err
	}
	switch value := timestamp.(type) {
	case time.Time:
		return value, nil
	case int64:
		return time.Unix(value, 0), nil
	default:
		return time.Time{}, nil
	}
}

// newRollbackProvider returns a goose provider for the Down sections. The version table must exist. The provider must
// not be closed, because that would close the caller's pool.
func (t *target) newRollbackProvider(db *sql.DB) (*goose.Provider, error) {
	versionStore, err := database.NewStoreFromQuerier(t.quoteTable(t.versionTable), t.backend)
	if err != nil {
		return nil, err
	}
	var migrations []*goose.Migration
	for _, m := range t.migrations() {
		down := func(ctx context.Context, tx *sql.Tx) error {
			return t.backend.execScript(ctx, tx, t.backend.lockSQL()+m.down)
		}
		migrations = append(migrations, goose.NewGoMigration(m.version, nil, &goose.GoFunc{RunTx: down}))
	}
	return goose.NewProvider(goose.DialectCustom, db, nil,
		goose.WithStore(versionStore),
		goose.WithGoMigrations(migrations...),
		goose.WithDisableGlobalRegistry(true), // Otherwise the application's Go migrations would run with these.
		goose.WithLogger(goose.NopLogger()),
	)
}
