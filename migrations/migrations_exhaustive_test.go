//go:build exhaustive

package migrations_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// Up rejects existing objects that it cannot turn into a correct table, and leaves them unchanged.
func TestUpRejectsIncompatibleSchemas(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const keys = `CREATE TABLE %s (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id))`
	for name, c := range map[string]struct {
		before        []string
		table         string
		partitions    int
		wantParts     []string
		wantErrSchema bool
	}{
		"a missing schema":       {table: "app.keys", wantParts: []string{`schema "app" does not exist`}},
		"an application's table": {before: []string{`CREATE TABLE keys (id int)`}, wantParts: []string{"already has a table", "WithTable"}, wantErrSchema: true},
		"a key of three columns": {before: []string{`CREATE TABLE keys (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id, claimed_at))`}, wantParts: []string{"allows duplicate keys"}, wantErrSchema: true},
		"partitions by time": {before: []string{
			`CREATE TABLE keys (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id, claimed_at)) PARTITION BY RANGE (claimed_at)`,
			`CREATE TABLE today PARTITION OF keys DEFAULT`,
		}, wantParts: []string{"partitioned by range"}, wantErrSchema: true},
		"versions of a dropped table": {before: []string{
			`CREATE TABLE keys_goose_versions (LIKE made.keys_goose_versions INCLUDING ALL)`, `INSERT INTO keys_goose_versions SELECT * FROM made.keys_goose_versions`,
		}, wantParts: []string{"recorded as applied in public.keys_goose_versions", "does not exist"}, wantErrSchema: true},
		"no partitions": {before: []string{fmt.Sprintf(keys, "keys")}, partitions: 2, wantParts: []string{"exists without partitions", "docs/reference/scale-out.md#partitioning-an-existing-table"}},
		"fewer partitions": {before: []string{
			fmt.Sprintf(keys, "keys") + ` PARTITION BY HASH (source, event_id)`,
			`CREATE TABLE a PARTITION OF keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)`, `CREATE TABLE b PARTITION OF keys FOR VALUES WITH (MODULUS 2, REMAINDER 1)`,
		}, partitions: 4, wantParts: []string{"exists with 2 partitions, not 4", "WithPartitions(2)"}},
		"a partition's name": {before: []string{`CREATE TABLE keys_p1 (id int)`}, partitions: 2, wantParts: []string{"already in use: keys_p1"}},
		"an index's name": {before: []string{`CREATE TABLE old (id int)`, `CREATE INDEX idx_keys_claimed_at ON old (id)`},
			wantParts: []string{"already in use: idx_keys_claimed_at"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := openPool(t, emptyDatabase(t))
			exec(t, pool, "CREATE SCHEMA made")
			noError(t, migrations.Up(t.Context(), pool, migrations.WithTable("made.keys")))
			exec(t, pool, c.before...)
			before := queryLines(t, pool, relationsQuery)
			err := migrations.Up(t.Context(), pool, migrations.WithTable(cmp.Or(c.table, "keys")), migrations.WithPartitions(c.partitions))
			assertErrorContains(t, err, append(c.wantParts, "idempotency: migrate up: ")...)
			if errors.Is(err, idempotency.ErrSchema) != c.wantErrSchema {
				t.Errorf("errors.Is(%v, ErrSchema): got %t, want %t", err, !c.wantErrSchema, c.wantErrSchema)
			}
			exec(t, pool, "DROP TABLE IF EXISTS keys_goose_versions, keys_failures")
			assertEqual(t, "relations", queryLines(t, pool, relationsQuery), strings.ReplaceAll(before, "\npublic.keys_goose_versions", ""))
		})
	}
}

// Deliveries continue while a migration waits for a running handler.
func TestDeliveriesContinueWhileUpWaits(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for name, versions := range map[string]string{
		"a new migration":             "DELETE FROM idempotency_goose_version WHERE version_id >= 2",
		"no versions":                 "DROP TABLE idempotency_goose_version",
		"no versions, renamed before": "DROP TABLE idempotency_goose_version; ALTER INDEX idx_idempotency_keys_claimed_at RENAME TO renamed",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := openPool(t, emptyDatabase(t))
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			noError(t, migrations.Up(ctx, pool))
			const insert = "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', md5(random()::text), '')"
			exec(t, pool, "ALTER TABLE idempotency_keys DROP COLUMN response_body", versions)
			handler, err := pool.BeginTx(ctx, nil)
			noError(t, err)
			defer handler.Rollback()
			_, err = handler.ExecContext(ctx, insert)
			noError(t, err)
			up := make(chan error, 1)
			go func() { up <- migrations.Up(ctx, pool) }()
			for range 3 {
				eventually(t, pool, "EXISTS (SELECT FROM pg_locks WHERE relation = 'idempotency_keys'::regclass AND mode = 'AccessExclusiveLock' AND NOT granted)")
				_, err = pool.ExecContext(ctx, insert)
				noError(t, err)
			}
			noError(t, handler.Commit())
			noError(t, <-up)
			assertEqual(t, "keys", queryLines(t, pool, "SELECT count(*)::text FROM idempotency_keys"), "4")
		})
	}
}
