package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/pressly/goose/v3/database/dialect"

	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// server is what differs between databases, for one target.
type server interface {
	dialect.Querier // what goose says to the version table

	QuoteIdent(name string) string
	look(ctx context.Context, db *sql.DB) error // at what is there
	check(ctx context.Context, db *sql.DB) error
	warnings(ctx context.Context, db *sql.DB) ([]string, error)
	buildIndexes(ctx context.Context, db *sql.DB) (complete bool)
	createVersions() string
	script() string               // of [SQL]
	split(script string) []string // into what a driver sends at once
}

// onPostgres is a target on PostgreSQL.
type onPostgres struct {
	*target
	versionStatements
	postgres.Dialect
}

func (t onPostgres) check(ctx context.Context, db *sql.DB) error {
	return postgres.CheckSchema(ctx, db, t.table)
}

// split leaves it whole: without arguments the driver sends it all at once, and the server makes one transaction of it.
func (onPostgres) split(script string) []string { return []string{script} }

// recognise asks the database what it is. The driver's type would not tell, since tracers wrap it.
func recognise(ctx context.Context, db *sql.DB, o options) (*target, error) {
	if _, err := newTarget(o); err != nil {
		return nil, err
	}
	var version string
	switch err := db.QueryRowContext(ctx, "SELECT version()").Scan(&version); {
	case err != nil && strings.Contains(err.Error(), "no such function"):
		o.dialect = "sqlite"
	case err != nil:
		return nil, fmt.Errorf("ask the database for its version: %w", err)
	case strings.IndexAny(version, "0123456789") == 0:
		o.dialect = "mysql"
	default:
		o.dialect = "postgres"
	}
	return newTarget(o)
}
