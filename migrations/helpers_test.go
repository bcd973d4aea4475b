package migrations_test

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// emptyDatabase creates a database without tables for the test.
func emptyDatabase(t *testing.T) *pgx.ConnConfig {
	t.Helper()
	testpg.Require(t)
	config, err := pgx.ParseConfig(gormtest.DSN(t))
	noError(t, err)
	exec(t, openPool(t, config), "DROP TABLE idempotency_keys, idempotency_keys_failures, idempotency_goose_version")
	return config
}

// migrationFiles are PostgreSQL's migrations, in order.
var migrationFiles = []string{
	"00001_create_idempotency_keys.sql",
	"00002_alter_idempotency_keys.sql",
	"00003_index_idempotency_keys.sql",
	"00004_protect_idempotency_keys.sql",
}

// rollBackAll rolls back every migration.
func rollBackAll(t *testing.T, pool *sql.DB, opts ...migrations.Option) {
	t.Helper()
	for range migrationFiles {
		noError(t, migrations.Down(t.Context(), pool, opts...))
	}
}

// withSetting returns a copy of config whose sessions start with a run-time parameter.
func withSetting(config *pgx.ConnConfig, name, value string) *pgx.ConnConfig {
	changed := config.Copy()
	changed.RuntimeParams[name] = value
	return changed
}

func openPool(t *testing.T, config *pgx.ConnConfig) *sql.DB {
	t.Helper()
	pool := stdlib.OpenDB(*config)
	t.Cleanup(func() { noError(t, pool.Close()) })
	return pool
}

func exec(t *testing.T, pool *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		if _, err := pool.ExecContext(context.Background(), statement); err != nil {
			t.Fatalf("%s: %v", statement, err)
		}
	}
}

// queryLines returns the values of a single text column, one per line.
func queryLines(t *testing.T, pool *sql.DB, statement string) (lines string) {
	t.Helper()
	err := pool.QueryRowContext(context.Background(), "SELECT coalesce(string_agg(line, E'\n'), '') FROM ("+statement+") AS lines (line)").Scan(&lines)
	if err != nil {
		t.Fatalf("%s: %v", statement, err)
	}
	return lines
}

// eventually waits until a condition holds.
func eventually(t *testing.T, pool *sql.DB, condition string) {
	t.Helper()
	deadline := time.Now().Add(20 * time.Second)
	for queryLines(t, pool, "SELECT ("+condition+")::text") != "true" {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", condition)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

func assertEqual(t *testing.T, what, got, want string) {
	t.Helper()
	if got != want {
		t.Errorf("%s:\n got %s\nwant %s", what, got, want)
	}
}

// assertErrorContains fails the test unless the error's text contains every part.
func assertErrorContains(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(fmt.Sprint(err), part) {
			t.Errorf("got %v, want an error with %q", err, part)
		}
	}
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
