package migrations_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// relationsQuery lists the tables and views outside the system schemas.
const relationsQuery = `SELECT n.nspname || '.' || c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema' AND c.relkind IN ('r', 'p', 'v') ORDER BY 1`

// A table of any name and schema has its own versions, and other tables are not affected. One connection is enough, and
// no lock remains on it.
func TestUpAndDown(t *testing.T) {
	t.Parallel()
	const odd = `Tenant-1; "x" idempotency_keys; it's $$ 100%`
	quoted := `"` + strings.ReplaceAll(odd, `"`, `""`) + `"`
	longest := strings.Repeat("k", 48)
	config := emptyDatabase(t)
	admin := openPool(t, config)
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	exec(t, admin, `CREATE SCHEMA app`, `CREATE SCHEMA ops`, `CREATE SCHEMA `+quoted)
	for _, c := range []struct {
		searchPath string
		table      string
		versions   string
		partitions int
		creates    string
	}{
		{searchPath: "public", creates: "public.idempotency_goose_version public.idempotency_keys public.idempotency_keys_failures"},
		{searchPath: "public", table: "keys", creates: "public.keys public.keys_failures public.keys_goose_versions"},
		{searchPath: "public", table: "Keys", creates: "public.Keys public.Keys_failures public.Keys_goose_versions"},
		{searchPath: "public", table: "idempotency", creates: "public.idempotency public.idempotency_failures public.idempotency_goose_versions"},
		{searchPath: "public", table: longest, creates: "public." + longest + " public." + longest + "_failures public." + longest + "_goose_versions"},
		{searchPath: "ops", table: "app.idempotency_keys", creates: "app.idempotency_goose_version app.idempotency_keys app.idempotency_keys_failures"},
		{searchPath: "ops", table: "app.keys", versions: "ops.Versions", partitions: 2, creates: "app.keys app.keys_failures app.keys_p0 app.keys_p1 ops.Versions"},
		{searchPath: quoted, partitions: 2, creates: odd + ".idempotency_goose_version " + odd + ".idempotency_keys " +
			odd + ".idempotency_keys_failures " + odd + ".idempotency_keys_p0 " + odd + ".idempotency_keys_p1"},
	} {
		pool := openPool(t, withSetting(config, "search_path", c.searchPath))
		pool.SetMaxOpenConns(1)
		var observed []string
		opts := []migrations.Option{
			migrations.WithTable(c.table), migrations.WithVersionTable(c.versions), migrations.WithPartitions(c.partitions),
			migrations.WithObserve(func(c migrations.Change) { observed = append(observed, c.Name) }),
		}
		before := queryLines(t, admin, relationsQuery)
		for range 2 {
			noError(t, migrations.Up(ctx, pool, opts...))
			noError(t, migrations.Validate(ctx, pool, opts...))
		}
		created := slices.DeleteFunc(strings.Split(queryLines(t, admin, relationsQuery), "\n"), func(relation string) bool {
			return slices.Contains(strings.Split(before, "\n"), relation)
		})
		assertEqual(t, "created", strings.Join(created, " "), c.creates)

		rollBackAll(t, pool, opts...)
		noError(t, migrations.Down(ctx, pool, opts...)) // Nothing is left to roll back.
		assertErrorContains(t, migrations.Validate(ctx, pool, opts...), "idempotency: validate: ", "does not exist")
		noError(t, migrations.Up(ctx, pool, opts...))
		down := slices.Clone(migrationFiles)
		slices.Reverse(down)
		assertEqual(t, "observed", fmt.Sprint(observed), fmt.Sprint(slices.Concat(migrationFiles, down, migrationFiles)))
		assertEqual(t, "locks", queryLines(t, pool, "SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"), "")
	}
}

// Status, Down and Up only read if there is nothing to change.
func TestNoOpMigrationsOnlyRead(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	readOnly := openPool(t, withSetting(config, "default_transaction_read_only", "on"))
	list, err := migrations.Status(t.Context(), readOnly)
	noError(t, err)
	if len(list) != len(migrationFiles) || list[0].Version != 1 || list[0].Applied() || list[0].Name != migrationFiles[0] {
		t.Errorf("before Up: got %+v, want every migration pending", list)
	}
	noError(t, migrations.Down(t.Context(), readOnly))
	assertErrorContains(t, migrations.Up(t.Context(), readOnly), "idempotency: migrate up: ", "read-only transaction")

	noError(t, migrations.Up(t.Context(), openPool(t, withSetting(config, "timezone", "Asia/Tokyo")))) // The zone must not shift AppliedAt.
	noError(t, migrations.Up(t.Context(), readOnly))
	list, err = migrations.Status(t.Context(), readOnly)
	noError(t, err)
	if len(list) != len(migrationFiles) || time.Since(list[0].AppliedAt).Abs() > time.Hour {
		t.Errorf("after Up: got %+v, want every migration applied just now", list)
	}
}

func TestInvalidOptionsAreRejectedBeforeAnySQL(t *testing.T) {
	t.Parallel()
	type options = []migrations.Option
	invalid := map[string]options{}
	for _, name := range []string{"a.b.c", "a.", "a b", `a"b`, "a;DROP TABLE x", "1a", "a\nb", "$TABLE", strings.Repeat("a", 49), "app." + strings.Repeat("a", 45)} {
		invalid["table: "+name] = options{migrations.WithTable(name)}
	}
	for _, name := range []string{"a.b.c", "a b", strings.Repeat("a", 64), "idempotency_keys"} {
		invalid["version table: "+name] = options{migrations.WithVersionTable(name)}
	}
	for _, n := range []int{-1, 1, 257} {
		invalid[fmt.Sprint("partitions: ", n)] = options{migrations.WithPartitions(n)}
	}
	for name, opts := range invalid {
		_, statusErr := migrations.Status(t.Context(), nil, opts...)
		_, scriptErr := migrations.SQL(opts...)
		_, exportErr := migrations.Export("", opts...)
		option, _, _ := strings.Cut(name, " ")
		for _, err := range []error{
			migrations.Up(t.Context(), nil, opts...), migrations.Down(t.Context(), nil, opts...), migrations.Validate(t.Context(), nil, opts...),
			statusErr, scriptErr, exportErr,
		} {
			assertErrorContains(t, err, "idempotency: ", option)
		}
	}
}

// The service's role needs no DDL privileges if a different role runs the migrations.
func TestUpWithReadOnlyRole(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	owner := openPool(t, config)
	role := "reader_" + config.Database
	exec(t, owner, "REVOKE CREATE ON SCHEMA public FROM PUBLIC", "CREATE ROLE "+role)
	t.Cleanup(func() { exec(t, openPool(t, config), "DROP OWNED BY "+role, "DROP ROLE "+role) })
	readerConfig := withSetting(config, "role", role)
	var denials atomic.Int64
	readerConfig.OnPgError = func(conn *pgconn.PgConn, err *pgconn.PgError) bool {
		if err.Code == "42501" { // insufficient_privilege
			denials.Add(1)
		}
		return config.OnPgError(conn, err)
	}
	reader := openPool(t, readerConfig)
	assertErrorContains(t, migrations.Up(t.Context(), reader), "permission denied for schema public")
	if got := denials.Load(); got != 1 {
		t.Errorf("got %d denied statements, want one without retries", got)
	}
	noError(t, migrations.Up(t.Context(), owner))
	exec(t, owner, "GRANT SELECT ON idempotency_goose_version TO "+role)
	noError(t, migrations.Up(t.Context(), reader))
	exec(t, owner, "DELETE FROM idempotency_goose_version WHERE version_id >= 3")
	noError(t, migrations.Up(t.Context(), reader)) // The service starts before the owner has applied the optional migrations.
	assertErrorContains(t, migrations.Down(t.Context(), reader), "idempotency: migrate down: ", "must be owner", "as a role that owns the table")
	noError(t, migrations.Validate(t.Context(), reader))

	exec(t, owner, "DROP TABLE idempotency_keys_failures", "DELETE FROM idempotency_goose_version WHERE version_id = 2")
	assertErrorContains(t, migrations.Up(t.Context(), reader), "migration 2 failed and was not applied", "permission denied for schema", "as a role that owns the table")
}
