//go:build exhaustive

package migrations_test

import (
	"database/sql"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/pressly/goose/v3"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// Deliveries continue during the build, a second goose run does not disturb it, and a rerun repairs an interrupted one.
func TestGooseIndexesALargeTableConcurrently(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, partitions := range []int{0, 4} {
		t.Run(fmt.Sprint(partitions, " partitions"), func(t *testing.T) {
			t.Parallel()
			config := emptyDatabase(t)
			pool := openPool(t, config)
			deliveries := openPool(t, withSetting(config, "lock_timeout", "20s"))
			provider := largeTableWithoutIndex(t, pool, partitions)
			const insert = `INSERT INTO idempotency_keys (source, event_id, payload_digest)
				SELECT 's', md5(random()::text), '' FROM generate_series(1, 100)`
			handler, err := pool.Begin()
			noError(t, err)
			defer handler.Rollback()
			_, err = handler.Exec(insert)
			noError(t, err)
			done := make(chan error, 1)
			up := func() {
				_, err := provider.Up(t.Context())
				done <- err
			}

			go up()
			const building = "FROM pg_stat_progress_create_index WHERE datname = current_database() AND phase LIKE 'waiting%'"
			eventually(t, pool, "EXISTS (SELECT "+building+")")
			exec(t, deliveries, insert)

			dir := t.TempDir()
			_, err = migrations.Export(dir, migrations.WithPartitions(partitions))
			noError(t, err)
			second := gooseProvider(t, pool, os.DirFS(dir), "other_versions")
			_, err = second.ApplyVersion(t.Context(), second.ListSources()[2].Version, true)
			assertErrorContains(t, err, "another session is still building")

			exec(t, pool, "SELECT pg_cancel_backend(pid) "+building)
			assertErrorContains(t, <-done, "canceling statement")

			go up()
			eventually(t, pool, "EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep')")
			exec(t, deliveries, insert)
			noError(t, handler.Commit())
			noError(t, <-done)
			assertEqual(t, "warnings", warnings(t, pool), "")
			indexes := queryLines(t, pool, "SELECT count(*)::text FROM pg_indexes WHERE indexdef LIKE '%(expires_at, claimed_at)'")
			assertEqual(t, "indexes on expires_at", indexes, fmt.Sprint(partitions+1))
		})
	}
}

// largeTableWithoutIndex applies the first two exported migrations around a bulk insert. It returns goose with the
// third one pending, which is exported later and without options, as after an upgrade of the library.
func largeTableWithoutIndex(t *testing.T, pool *sql.DB, partitions int) *goose.Provider {
	t.Helper()
	dir := t.TempDir()
	written, err := migrations.Export(dir, migrations.WithPartitions(partitions))
	noError(t, err)
	noError(t, os.Remove(written[2]))
	_, err = migrations.Export(dir)
	noError(t, err)

	provider := gooseProvider(t, pool, os.DirFS(dir), "goose_db_version")
	_, err = provider.UpByOne(t.Context())
	noError(t, err)
	exec(t, pool, `INSERT INTO idempotency_keys (source, event_id, payload_digest)
		SELECT 's', n::text, convert_to(repeat('x', 1000), 'UTF8') FROM generate_series(1, 9000) AS n`)
	_, err = provider.UpByOne(t.Context())
	noError(t, err)
	if !strings.Contains(warnings(t, pool), "(expires_at, claimed_at)") {
		t.Fatal("the table is too small to need the third migration")
	}
	return provider
}

func warnings(t *testing.T, pool *sql.DB) string {
	t.Helper()
	list, err := migrations.Warnings(t.Context(), pool)
	noError(t, err)
	return strings.Join(list, "\n")
}
