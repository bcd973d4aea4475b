package migrations_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// Whatever has happened to the table of versions, Up brings the table of keys to where it should be, and says what it
// cannot do.
func TestVersionTable(t *testing.T) {
	t.Parallel()
	const versions = "SELECT version_id::text FROM idempotency_goose_version ORDER BY id"
	for name, c := range map[string]struct {
		happened string
		after    string // an Up
		down     string // what the first Down says
	}{
		"logical replication copies no sequence": {`DELETE FROM idempotency_goose_version WHERE version_id >= 2;
			SELECT setval(pg_get_serial_sequence('idempotency_goose_version', 'id'), 1, false)`, "0\n1\n2\n3", ""},
		"it was emptied":  {"DELETE FROM idempotency_goose_version", "0\n1\n2\n3", ""},
		"it was dropped":  {"DROP TABLE idempotency_goose_version", "0\n1\n2\n3", ""},
		"a later version": {"INSERT INTO idempotency_goose_version (version_id, is_applied) VALUES (99, true)", "0\n1\n2\n3\n99", "later version of this library"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := open(t, emptyDatabase(t))
			ok(t, migrations.Up(t.Context(), pool))
			exec(t, pool, "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'e', '')", c.happened)
			ok(t, migrations.Up(t.Context(), pool))
			equal(t, "versions", query(t, pool, versions), c.after)
			equal(t, "keys", query(t, pool, "SELECT event_id FROM idempotency_keys"), "e")
			if err := migrations.Down(t.Context(), pool); c.down == "" {
				ok(t, err)
			} else {
				says(t, err, "idempotency: migrate down: ", c.down)
			}
		})
	}
}

// The first version left more room for answers. What an operator has set stays.
func TestUpLeavesLessRoom(t *testing.T) {
	t.Parallel()
	for partitions, c := range map[int]struct{ alter, want string }{
		0: {"ALTER TABLE idempotency_keys SET (fillfactor = 65)", "{fillfactor=85}"},
		2: {"ALTER TABLE idempotency_keys_p0 SET (fillfactor = 65); ALTER TABLE idempotency_keys_p1 SET (fillfactor = 90)", "{fillfactor=85}\n{fillfactor=90}"},
	} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			t.Parallel()
			pool := open(t, emptyDatabase(t))
			ok(t, migrations.Up(t.Context(), pool, migrations.WithPartitions(partitions)))
			exec(t, pool, c.alter, "DELETE FROM idempotency_goose_version WHERE version_id >= 2")
			ok(t, migrations.Up(t.Context(), pool))
			equal(t, "options", query(t, pool, "SELECT reloptions::text FROM pg_class WHERE relname ~ '^idempotency_keys(_p.)?$' AND relkind = 'r' ORDER BY relname"), c.want)
		})
	}
}

// While a table in use is migrated, deliveries go on, though a handler is at work that the migration has to wait for.
func TestDeliveriesGoOnWhileUpWaits(t *testing.T) {
	t.Parallel()
	for name, versions := range map[string]string{
		"a new migration":             "DELETE FROM idempotency_goose_version WHERE version_id >= 2",
		"no versions":                 "DROP TABLE idempotency_goose_version",
		"no versions, renamed before": "DROP TABLE idempotency_goose_version; ALTER INDEX idx_idempotency_keys_claimed_at RENAME TO renamed",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			pool := open(t, emptyDatabase(t))
			ok(t, migrations.Up(ctx, pool))
			const insert = "INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', md5(random()::text), '')"
			exec(t, pool, "ALTER TABLE idempotency_keys DROP COLUMN response_body", versions)
			handler, err := pool.BeginTx(ctx, nil)
			ok(t, err)
			defer handler.Rollback()
			_, err = handler.ExecContext(ctx, insert)
			ok(t, err)
			up := make(chan error, 1)
			go func() { up <- migrations.Up(ctx, pool) }()
			for range 3 {
				eventually(t, pool, "EXISTS (SELECT FROM pg_locks WHERE relation = 'idempotency_keys'::regclass AND mode = 'AccessExclusiveLock' AND NOT granted)")
				_, err = pool.ExecContext(ctx, insert)
				ok(t, err)
			}
			ok(t, handler.Commit())
			ok(t, <-up)
			equal(t, "keys", query(t, pool, "SELECT count(*)::text FROM idempotency_keys"), "4")
		})
	}
}

// PostgreSQL ends an autovacuum for whoever waits a second for its lock, and Up does.
func TestUpWaitsForTheLockOfAVacuum(t *testing.T) {
	t.Parallel()
	pool := open(t, emptyDatabase(t))
	ok(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "DELETE FROM idempotency_goose_version WHERE version_id >= 2")
	vacuum, err := pool.Begin()
	ok(t, err)
	defer vacuum.Rollback()
	_, err = vacuum.Exec("LOCK TABLE idempotency_keys IN SHARE UPDATE EXCLUSIVE MODE")
	ok(t, err)
	up := make(chan error, 1)
	go func() { up <- migrations.Up(t.Context(), pool) }()
	eventually(t, pool, "EXISTS (SELECT FROM pg_locks WHERE NOT granted AND mode = 'ShareUpdateExclusiveLock' AND relation = 'idempotency_keys'::regclass)")
	ok(t, vacuum.Rollback())
	ok(t, <-up)
}

// A service that migrates as it starts must start, though a trigger may be what a check has to warn of.
func TestUpTakesATrigger(t *testing.T) {
	t.Parallel()
	pool := open(t, emptyDatabase(t))
	ok(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "ALTER TABLE idempotency_keys ADD COLUMN tenant text",
		"CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.tenant := 'a'; RETURN NEW; END $$",
		"CREATE TRIGGER fill BEFORE INSERT ON idempotency_keys FOR EACH ROW EXECUTE FUNCTION fill()")
	ok(t, migrations.Up(t.Context(), pool))
	says(t, migrations.Validate(t.Context(), pool), "in place of fill")
	exec(t, pool, "ALTER TABLE idempotency_keys DROP CONSTRAINT idempotency_keys_pkey")
	says(t, migrations.Up(t.Context(), pool), "in place of fill", "nothing keeps")
}

// A large table gets its new index while deliveries go on. An interruption fails no deployment, and the next one
// replaces what it has left behind.
func TestDeliveriesGoOnWhileUpBuildsAnIndex(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := open(t, config)
	ok(t, migrations.Up(t.Context(), pool))
	const insert = "INSERT INTO idempotency_keys (source, event_id, payload_digest) SELECT 's', n::text, convert_to(repeat('x', 1000), 'UTF8') FROM "
	exec(t, pool, insert+"generate_series(1, 9000) AS n", "DROP INDEX idx_idempotency_keys_expires_at", "DELETE FROM idempotency_goose_version WHERE version_id >= 2")
	const valid = `SELECT x.indisvalid::text FROM pg_index x WHERE x.indexrelid = to_regclass('idx_idempotency_keys_expires_at')`
	script, err := migrations.SQL()
	ok(t, err)
	exec(t, pool, script)
	equal(t, "valid after a transaction", query(t, pool, valid), "")

	handler, err := pool.Begin()
	ok(t, err)
	defer handler.Rollback()
	_, err = handler.Exec("INSERT INTO idempotency_keys (source, event_id, payload_digest) VALUES ('s', 'held', '')")
	ok(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	migrated := make(chan error)
	go func() { migrated <- migrations.Up(ctx, pool) }()
	eventually(t, pool, "EXISTS (SELECT FROM pg_stat_activity WHERE query LIKE 'CREATE INDEX CONCURRENTLY%' AND wait_event_type = 'Lock' AND datname = current_database())")
	exec(t, open(t, with(config, "lock_timeout", "5s")), insert+"generate_series(9001, 9100) AS n")
	cancel()
	ok(t, <-migrated)
	// The server cancels the build and releases the builder's lock asynchronously. Until then, another Up would skip the index.
	eventually(t, pool, `NOT EXISTS (SELECT FROM pg_stat_progress_create_index WHERE datname = current_database())
		AND NOT EXISTS (SELECT FROM pg_locks JOIN pg_database ON oid = database WHERE locktype = 'advisory' AND datname = current_database())`)
	equal(t, "valid after an interruption", query(t, pool, valid), "false")
	const newest = "SELECT max(version_id)::text FROM idempotency_goose_version"
	equal(t, "version without the index", query(t, pool, newest), "2")

	ok(t, handler.Rollback())
	ok(t, migrations.Up(t.Context(), pool))
	equal(t, "valid", query(t, pool, valid), "true")
	equal(t, "version with the index", query(t, pool, newest), "3")
}
