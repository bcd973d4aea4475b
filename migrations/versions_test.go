package migrations_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// Up migrates the key table whatever has happened to the version table. Down reports a version that it cannot roll back.
func TestVersionTable(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const versions = "SELECT version_id::text FROM idempotency_goose_version ORDER BY id"
	for name, c := range map[string]struct {
		tamper       string
		wantVersions string
		wantDownErr  string
	}{
		"logical replication copies no sequence": {
			tamper: `DELETE FROM idempotency_goose_version WHERE version_id >= 2;
			SELECT setval(pg_get_serial_sequence('idempotency_goose_version', 'id'), 1, false)`,
			wantVersions: "0\n1\n2\n3\n4",
		},
		"emptied": {tamper: "DELETE FROM idempotency_goose_version", wantVersions: "0\n1\n2\n3\n4"},
		"dropped": {tamper: "DROP TABLE idempotency_goose_version", wantVersions: "0\n1\n2\n3\n4"},
		"a later version": {
			tamper:       "INSERT INTO idempotency_goose_version (version_id, is_applied) VALUES (99, true)",
			wantVersions: "0\n1\n2\n3\n4\n99",
			wantDownErr:  "newer version of this library",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := openPool(t, emptyDatabase(t))
			noError(t, migrations.Up(t.Context(), pool))
			exec(t, pool, "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'e', '')", c.tamper)
			noError(t, migrations.Up(t.Context(), pool))
			assertEqual(t, "versions", queryLines(t, pool, versions), c.wantVersions)
			assertEqual(t, "keys", queryLines(t, pool, "SELECT event_id FROM idempotency_keys"), "e")
			err := migrations.Down(t.Context(), pool)
			if c.wantDownErr == "" {
				noError(t, err)
			} else {
				assertErrorContains(t, err, "idempotency: migrate down: ", c.wantDownErr)
			}
		})
	}
}

// The first version used a lower fill factor, to leave more room for responses. A value that an operator has set is kept.
func TestUpRaisesTheOldFillFactor(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for partitions, c := range map[int]struct{ alter, want string }{
		0: {
			alter: "ALTER TABLE idempotency_keys SET (fillfactor = 65)",
			want:  "{fillfactor=85}",
		},
		2: {
			alter: "ALTER TABLE idempotency_keys_p0 SET (fillfactor = 65); ALTER TABLE idempotency_keys_p1 SET (fillfactor = 90)",
			want:  "{fillfactor=85}\n{fillfactor=90}",
		},
	} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			t.Parallel()
			pool := openPool(t, emptyDatabase(t))
			noError(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(partitions)))
			exec(t, pool, c.alter, "DELETE FROM idempotency_goose_version WHERE version_id >= 2")
			noError(t, migrations.Up(t.Context(), pool))
			assertEqual(t, "options", queryLines(t, pool, "SELECT reloptions::text FROM pg_class WHERE relname ~ '^idempotency_keys(_p.)?$' AND relkind = 'r' ORDER BY relname"), c.want)
		})
	}
}

// PostgreSQL cancels an autovacuum once another session has waited a second for its lock, so Up must wait that long.
func TestUpWaitsForTheLockOfAVacuum(t *testing.T) {
	t.Parallel()
	pool := openPool(t, emptyDatabase(t))
	noError(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "DROP TABLE idempotency_keys_failures", "DELETE FROM idempotency_goose_version WHERE version_id >= 2")
	vacuum, err := pool.Begin()
	noError(t, err)
	defer vacuum.Rollback()
	_, err = vacuum.Exec("LOCK TABLE idempotency_keys IN SHARE UPDATE EXCLUSIVE MODE")
	noError(t, err)
	up := make(chan error, 1)
	go func() { up <- migrations.Up(t.Context(), pool) }()
	eventually(t, pool, "EXISTS (SELECT FROM pg_locks WHERE NOT granted AND mode = 'ShareUpdateExclusiveLock' AND relation = 'idempotency_keys'::regclass)")
	noError(t, vacuum.Rollback())
	noError(t, <-up)
}

// A service that migrates at startup must be able to start, even with a trigger that Validate reports.
func TestUpAcceptsTriggers(t *testing.T) {
	t.Parallel()
	pool := openPool(t, emptyDatabase(t))
	noError(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "ALTER TABLE idempotency_keys ADD COLUMN tenant text",
		"CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.tenant := 'a'; RETURN NEW; END $$",
		"CREATE TRIGGER fill BEFORE INSERT ON idempotency_keys FOR EACH ROW EXECUTE FUNCTION fill()")
	noError(t, migrations.Up(t.Context(), pool))
	assertErrorContains(t, migrations.Validate(t.Context(), pool), "instead of fill")
	exec(t, pool, "ALTER TABLE idempotency_keys DROP CONSTRAINT idempotency_keys_pkey")
	assertErrorContains(t, migrations.Up(t.Context(), pool), "instead of fill", "no usable unique constraint")
}

// Deliveries continue while a large table gets its new index. An interruption does not fail the deployment, and the next
// Up replaces the invalid index that it leaves.
func TestDeliveriesContinueWhileUpBuildsAnIndex(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := openPool(t, config)
	noError(t, migrations.Up(t.Context(), pool))
	const insert = "INSERT INTO idempotency_keys (source, event_id, payload_digest) SELECT 's', n::text, convert_to(repeat('x', 1000), 'UTF8') FROM "
	exec(t, pool, insert+"generate_series(1, 9000) AS n", "DROP INDEX idx_idempotency_keys_expires_at", "DELETE FROM idempotency_goose_version WHERE version_id >= 2")
	const valid = `SELECT x.indisvalid::text FROM pg_index x WHERE x.indexrelid = to_regclass('idx_idempotency_keys_expires_at')`
	script, err := migrations.SQL()
	noError(t, err)
	exec(t, pool, script)
	assertEqual(t, "valid after a transaction", queryLines(t, pool, valid), "")

	handler, err := pool.Begin()
	noError(t, err)
	defer handler.Rollback()
	_, err = handler.Exec("INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'held', '')")
	noError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	migrated := make(chan error)
	go func() { migrated <- migrations.Up(ctx, pool) }()
	eventually(t, pool, "EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX CONCURRENTLY%' AND wait_event_type = 'Lock' AND datname = current_database())")
	exec(t, openPool(t, withSetting(config, "lock_timeout", "5s")), insert+"generate_series(9001, 9100) AS n")
	cancel()
	noError(t, <-migrated)
	// The server cancels the build and releases the builder's lock asynchronously. Until then, another Up would skip the index.
	eventually(t, pool, `NOT EXISTS (SELECT FROM pg_stat_progress_create_index WHERE datname = current_database())
		AND NOT EXISTS (SELECT FROM pg_locks JOIN pg_database ON oid = database WHERE locktype = 'advisory' AND datname = current_database())`)
	assertEqual(t, "valid after an interruption", queryLines(t, pool, valid), "false")
	const newest = "SELECT max(version_id)::text FROM idempotency_goose_version"
	assertEqual(t, "version without the index", queryLines(t, pool, newest), "2")

	noError(t, handler.Rollback())
	noError(t, migrations.Up(t.Context(), pool))
	assertEqual(t, "valid", queryLines(t, pool, valid), "true")
	assertEqual(t, "version with the index", queryLines(t, pool, newest), "4")
}
