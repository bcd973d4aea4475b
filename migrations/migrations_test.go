package migrations_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// relations are the tables and views outside of the server's own schemas.
const relations = `SELECT n.nspname || '.' || c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema' AND c.relkind IN ('r', 'p', 'v') ORDER BY 1`

// Whatever a table is called and wherever it is, it has its own versions, and the tables beside it stay as they are.
// One connection is enough, and nothing stays on it.
func TestUpAndDown(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	const odd = `Tenant-1; "x" idempotency_keys; it's $$ 100%`
	quoted := `"` + strings.ReplaceAll(odd, `"`, `""`) + `"`
	longest := strings.Repeat("k", 48)
	config := emptyDatabase(t)
	admin := open(t, config)
	exec(t, admin, `CREATE SCHEMA app`, `CREATE SCHEMA ops`, `CREATE SCHEMA `+quoted)
	for _, c := range []struct {
		path       string // search_path
		table      string
		versions   string
		partitions int
		creates    string
	}{
		{path: "public", creates: "public.idempotency_goose_version public.idempotency_keys public.idempotency_keys_failures"},
		{path: "public", table: "keys", creates: "public.keys public.keys_failures public.keys_goose_versions"},
		{path: "public", table: "Keys", creates: "public.Keys public.Keys_failures public.Keys_goose_versions"},
		{path: "public", table: "idempotency", creates: "public.idempotency public.idempotency_failures public.idempotency_goose_versions"},
		{path: "public", table: longest, creates: "public." + longest + " public." + longest + "_failures public." + longest + "_goose_versions"},
		{path: "ops", table: "app.idempotency_keys", creates: "app.idempotency_goose_version app.idempotency_keys app.idempotency_keys_failures"},
		{path: "ops", table: "app.keys", versions: "ops.Versions", partitions: 2, creates: "app.keys app.keys_failures app.keys_p0 app.keys_p1 ops.Versions"},
		{path: quoted, partitions: 2, creates: odd + ".idempotency_goose_version " + odd + ".idempotency_keys " +
			odd + ".idempotency_keys_failures " + odd + ".idempotency_keys_p0 " + odd + ".idempotency_keys_p1"},
	} {
		pool := open(t, with(config, "search_path", c.path))
		pool.SetMaxOpenConns(1)
		var observed []string
		opts := []migrations.Option{
			migrations.WithTable(c.table), migrations.WithVersionTable(c.versions), migrations.WithPartitions(c.partitions),
			migrations.WithObserve(func(c migrations.Change) { observed = append(observed, c.Name) }),
		}
		before := query(t, admin, relations)
		for range 2 {
			ok(t, migrations.Up(ctx, pool, opts...))
			ok(t, migrations.Validate(ctx, pool, opts...))
		}
		created := slices.DeleteFunc(strings.Split(query(t, admin, relations), "\n"), func(relation string) bool {
			return slices.Contains(strings.Split(before, "\n"), relation)
		})
		equal(t, "created", strings.Join(created, " "), c.creates)

		allDown(t, pool, opts...)
		ok(t, migrations.Down(ctx, pool, opts...)) // nothing is left to roll back
		says(t, migrations.Validate(ctx, pool, opts...), "idempotency: validate: ", "does not exist")
		ok(t, migrations.Up(ctx, pool, opts...))
		down := slices.Clone(files)
		slices.Reverse(down)
		equal(t, "observed", fmt.Sprint(observed), fmt.Sprint(slices.Concat(files, down, files)))
		equal(t, "locks", query(t, pool, "SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"), "")
	}
}

// Status, Down and Up only read while there is nothing to change.
func TestNothingToChange(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	readOnly := open(t, with(config, "default_transaction_read_only", "on"))
	list, err := migrations.Status(t.Context(), readOnly)
	ok(t, err)
	if len(list) != len(files) || list[0].Version != 1 || list[0].Applied() || list[0].Name != files[0] {
		t.Errorf("before Up: %+v", list)
	}
	ok(t, migrations.Down(t.Context(), readOnly))
	says(t, migrations.Up(t.Context(), readOnly), "idempotency: migrate up: ", "read-only transaction")

	ok(t, migrations.Up(t.Context(), open(t, with(config, "timezone", "Asia/Tokyo")))) // must not shift AppliedAt
	ok(t, migrations.Up(t.Context(), readOnly))
	list, err = migrations.Status(t.Context(), readOnly)
	ok(t, err)
	if len(list) != len(files) || time.Since(list[0].AppliedAt).Abs() > time.Hour {
		t.Errorf("after Up: %+v", list)
	}
}

func TestBadOptionsAreRefusedBeforeAnySQL(t *testing.T) {
	t.Parallel()
	type options = []migrations.Option
	refused := map[string]options{}
	for _, name := range []string{"a.b.c", "a.", "a b", `a"b`, "a;DROP TABLE x", "1a", "a\nb", "$TABLE", strings.Repeat("a", 49), "app." + strings.Repeat("a", 45)} {
		refused["table: "+name] = options{migrations.WithTable(name)}
	}
	for _, name := range []string{"a.b.c", "a b", strings.Repeat("a", 64), "idempotency_keys"} {
		refused["version table: "+name] = options{migrations.WithVersionTable(name)}
	}
	for _, n := range []int{-1, 1, 257} {
		refused[fmt.Sprint("partitions: ", n)] = options{migrations.WithPartitions(n)}
	}
	for name, opts := range refused {
		_, status := migrations.Status(t.Context(), nil, opts...)
		_, script := migrations.SQL(opts...)
		_, export := migrations.Export("", opts...)
		option, _, _ := strings.Cut(name, " ")
		for _, err := range []error{
			migrations.Up(t.Context(), nil, opts...), migrations.Down(t.Context(), nil, opts...), migrations.Validate(t.Context(), nil, opts...),
			status, script, export,
		} {
			says(t, err, "idempotency: ", option)
		}
	}
}

// What Up does not make as it should be, it refuses, and leaves as it is.
func TestUpRefuses(t *testing.T) {
	t.Parallel()
	const keys = `CREATE TABLE %s (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id))`
	for name, c := range map[string]struct {
		before     []string
		table      string
		partitions int
		says       []string
		schema     bool // the error is an ErrSchema
	}{
		"a missing schema":       {table: "app.keys", says: []string{`schema "app" does not exist`}},
		"a table of others":      {before: []string{`CREATE TABLE keys (id int)`}, says: []string{"already has a table", "WithTable"}, schema: true},
		"a key of three columns": {before: []string{`CREATE TABLE keys (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id, claimed_at))`}, says: []string{"lets the same key in twice"}, schema: true},
		"partitions by time": {before: []string{
			`CREATE TABLE keys (LIKE made.keys INCLUDING DEFAULTS, PRIMARY KEY (source, event_id, claimed_at)) PARTITION BY RANGE (claimed_at)`,
			`CREATE TABLE today PARTITION OF keys DEFAULT`,
		}, says: []string{"partitioned by range"}, schema: true},
		"versions of a table that is gone": {before: []string{
			`CREATE TABLE keys_goose_versions (LIKE made.keys_goose_versions INCLUDING ALL)`, `INSERT INTO keys_goose_versions SELECT * FROM made.keys_goose_versions`,
		}, says: []string{"recorded as applied in public.keys_goose_versions", "does not exist"}, schema: true},
		"no partitions": {before: []string{fmt.Sprintf(keys, "keys")}, partitions: 2, says: []string{"exists without partitions", "docs/migrations.md"}},
		"fewer partitions": {before: []string{
			fmt.Sprintf(keys, "keys") + ` PARTITION BY HASH (source, event_id)`,
			`CREATE TABLE a PARTITION OF keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)`, `CREATE TABLE b PARTITION OF keys FOR VALUES WITH (MODULUS 2, REMAINDER 1)`,
		}, partitions: 4, says: []string{"exists with 2 partitions and not 4", "WithPartitions(2)"}},
		"a partition's name": {before: []string{`CREATE TABLE keys_p1 (id int)`}, partitions: 2, says: []string{"another relation has: keys_p1"}},
		"an index's name": {before: []string{`CREATE TABLE old (id int)`, `CREATE INDEX idx_keys_claimed_at ON old (id)`},
			says: []string{"another relation has: idx_keys_claimed_at"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool := open(t, emptyDatabase(t))
			exec(t, pool, "CREATE SCHEMA made")
			ok(t, migrations.Up(t.Context(), pool, migrations.WithTable("made.keys")))
			exec(t, pool, c.before...)
			before := query(t, pool, relations)
			err := migrations.Up(t.Context(), pool, migrations.WithTable(cmp.Or(c.table, "keys")), migrations.WithPartitions(c.partitions))
			says(t, err, append(c.says, "idempotency: migrate up: ")...)
			if errors.Is(err, idempotency.ErrSchema) != c.schema {
				t.Errorf("%v is an ErrSchema: %t", err, !c.schema)
			}
			exec(t, pool, "DROP TABLE IF EXISTS keys_goose_versions, keys_failures")
			equal(t, "relations", query(t, pool, relations), strings.ReplaceAll(before, "\npublic.keys_goose_versions", ""))
		})
	}
}

// A new table in the first schema would hide the keys from every claim.
func TestUpTakesTheTableThatClaimsFind(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := open(t, config)
	ok(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "CREATE SCHEMA app")
	before := query(t, pool, relations)
	ok(t, migrations.Up(t.Context(), open(t, with(config, "search_path", "app, public"))))
	equal(t, "relations", query(t, pool, relations), before)
}

// Another role than the one of the service may migrate.
func TestUpByARoleThatMayOnlyRead(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	owner, role := open(t, config), "reader_"+config.Database
	exec(t, owner, "REVOKE CREATE ON SCHEMA public FROM PUBLIC", "CREATE ROLE "+role)
	t.Cleanup(func() { exec(t, open(t, config), "DROP OWNED BY "+role, "DROP ROLE "+role) })
	reader := open(t, with(config, "role", role))
	start := time.Now()
	says(t, migrations.Up(t.Context(), reader), "permission denied for schema public")
	if took := time.Since(start); took > 2*time.Second {
		t.Errorf("it took %v to find out: goose tries for three seconds", took)
	}
	ok(t, migrations.Up(t.Context(), owner))
	exec(t, owner, "GRANT SELECT ON idempotency_goose_version TO "+role)
	ok(t, migrations.Up(t.Context(), reader))
	exec(t, owner, "DELETE FROM idempotency_goose_version WHERE version_id = 3")
	ok(t, migrations.Up(t.Context(), reader)) // The service starts before the owner has applied the index migration.
	says(t, migrations.Down(t.Context(), reader), "idempotency: migrate down: ", "must be owner", "a role migrate that owns the table")
	ok(t, migrations.Validate(t.Context(), reader))

	exec(t, owner, "DELETE FROM idempotency_goose_version WHERE version_id = 2")
	says(t, migrations.Up(t.Context(), reader), "migration 2 failed, and nothing of it remains", "permission denied for schema", "a role migrate that owns the table")
}
