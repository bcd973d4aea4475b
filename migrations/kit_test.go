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
	"github.com/gorm-idempotency/idempotency/migrations"
)

// emptyDatabase is a database of the test's own without any table.
func emptyDatabase(t *testing.T) *pgx.ConnConfig {
	t.Helper()
	config, err := pgx.ParseConfig(gormtest.DSN(t))
	ok(t, err)
	exec(t, open(t, config), "DROP TABLE idempotency_keys, idempotency_keys_failures, idempotency_goose_version")
	return config
}

// files are the migrations, in their order.
var files = []string{"00001_create_idempotency_keys.sql", "00002_alter_idempotency_keys.sql", "00003_index_idempotency_keys.sql"}

// allDown rolls back every migration.
func allDown(t *testing.T, pool *sql.DB, opts ...migrations.Option) {
	t.Helper()
	for range files {
		ok(t, migrations.Down(t.Context(), pool, opts...))
	}
}

// with is a connection whose sessions begin with a setting of their own.
func with(config *pgx.ConnConfig, name, value string) *pgx.ConnConfig {
	changed := config.Copy()
	changed.RuntimeParams[name] = value
	return changed
}

func open(t *testing.T, config *pgx.ConnConfig) *sql.DB {
	t.Helper()
	pool := stdlib.OpenDB(*config)
	t.Cleanup(func() { ok(t, pool.Close()) })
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

// query gives the values of a column of text, in lines.
func query(t *testing.T, pool *sql.DB, statement string) (lines string) {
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
	for deadline := time.Now().Add(20 * time.Second); query(t, pool, "SELECT ("+condition+")::text") != "true"; time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("did not happen: %s", condition)
		}
	}
}

func equal(t *testing.T, what, got, want string) {
	t.Helper()
	if got != want {
		t.Errorf("%s:\n got %s\nwant %s", what, got, want)
	}
}

// says fails unless the error's text has every part.
func says(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(fmt.Sprint(err), part) {
			t.Errorf("got %v, want an error with %q", err, part)
		}
	}
}

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
