package postgres_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
)

// serverConfig tells how to reach the test's server as a superuser. It is started once a process, unless there is one
// already.
var serverConfig = sync.OnceValues(func() (*pgx.ConnConfig, error) {
	if dsn := os.Getenv("IDEMPOTENCY_TEST_DSN"); dsn != "" {
		return pgx.ParseConfig(dsn)
	}
	s, err := pgserver.Start(context.Background(), pgserver.Options{})
	if err != nil {
		return nil, err
	}
	return pgx.ParseConfig(s.DSN("postgres"))
})

// newDatabase creates a database and drops it when the test and its parallel subtests have ended.
func newDatabase(t *testing.T, options string) (*sql.DB, *pgx.ConnConfig) {
	t.Helper()
	config, err := serverConfig()
	requireNoError(t, err)
	admin := stdlib.OpenDB(*config)
	name := fmt.Sprintf("pgsql_%d_%d", os.Getpid(), time.Now().UnixNano())
	exec(t, admin, "CREATE DATABASE "+name+" TEMPLATE template0 "+options)
	config = config.Copy()
	config.Database = name
	pool := stdlib.OpenDB(*config)
	t.Cleanup(func() {
		requireNoError(t, pool.Close())
		exec(t, admin, "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '"+name+"'", "DROP DATABASE "+name)
		requireNoError(t, admin.Close())
	})
	return pool, config
}

func exec(t *testing.T, pool *sql.DB, statements ...string) {
	t.Helper()
	for _, statement := range statements {
		if _, err := pool.ExecContext(context.Background(), statement); err != nil {
			t.Fatalf("%s: %v", statement, err)
		}
	}
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// columns are the table's, as the migration creates them.
const columns = `
  source          TEXT COLLATE "C" NOT NULL,
  event_id        TEXT COLLATE "C" NOT NULL,
  payload_digest  BYTEA       NOT NULL,
  response_status SMALLINT,
  response_header JSONB,
  response_raw    BYTEA,
  claimed_at      TIMESTAMPTZ NOT NULL DEFAULT now(),
  completed_at    TIMESTAMPTZ,
  expires_at      TIMESTAMPTZ`

const (
	primaryKey      = ", PRIMARY KEY (source, event_id)"
	validTable      = "CREATE TABLE S.keys (" + columns + primaryKey + ")"
	tableWithoutKey = "CREATE TABLE S.keys (" + columns + ")"
)

// tableWithColumn is the right table with another definition of one column, or of none if it is empty.
func tableWithColumn(column, definition string) string {
	var lines []string
	for line := range strings.SplitSeq(strings.Trim(columns, "\n"), "\n") {
		if strings.Fields(line)[0] == column {
			if definition == "" {
				continue
			}
			line = definition
		}
		lines = append(lines, strings.TrimSuffix(strings.TrimSpace(line), ","))
	}
	return "CREATE TABLE S.keys (" + strings.Join(lines, ", ") + primaryKey + ")"
}

const caseInsensitiveCollation = `CREATE COLLATION S.any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)`

// C40 and C39: every table on which the protocol would fail is refused, and by name.
func TestCheckSchemaRejectsInvalidTables(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	for name, test := range map[string]struct {
		create []string
		want   []string
	}{
		"missing":           {nil, []string{"does not exist", "migrations.Up", "idempotency migrate up"}},
		"view":              {[]string{"CREATE VIEW S.keys AS SELECT 1 AS source"}, []string{"it is a view"}},
		"materialized view": {[]string{"CREATE MATERIALIZED VIEW S.keys AS SELECT 1 AS source"}, []string{"it is a materialized view"}},
		"sequence":          {[]string{"CREATE SEQUENCE S.keys"}, []string{"it is a sequence"}},
		"index":             {[]string{"CREATE TABLE S.t (i int)", "CREATE INDEX keys ON S.t (i)"}, []string{"it is an index"}},
		"composite type":    {[]string{"CREATE TYPE S.keys AS (i int)"}, []string{"it is a composite type"}},
		"foreign table": {[]string{
			"CREATE FOREIGN DATA WRAPPER S", "CREATE SERVER S FOREIGN DATA WRAPPER S", "CREATE FOREIGN TABLE S.keys (i int) SERVER S",
		}, []string{"it is a foreign table"}},
		"unlogged": {[]string{strings.Replace(validTable, "TABLE", "UNLOGGED TABLE", 1)}, []string{"unlogged", "SET LOGGED"}},

		"no key": {[]string{tableWithoutKey}, []string{"nothing keeps (source, event_id) unique", "ADD PRIMARY KEY (source, event_id)"}},
		"index that is not unique": {[]string{tableWithoutKey, "CREATE INDEX ON S.keys (source, event_id)"},
			[]string{"nothing keeps (source, event_id) unique"}},
		"partial": {[]string{tableWithoutKey, "CREATE UNIQUE INDEX mine ON S.keys (source, event_id) WHERE completed_at IS NOT NULL"},
			[]string{`"mine" is partial`, "nothing keeps"}},
		"deferrable": {[]string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine PRIMARY KEY (source, event_id) DEFERRABLE"},
			[]string{`"mine" is deferrable`, "nothing keeps"}},
		"wider": {[]string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine PRIMARY KEY (source, event_id, claimed_at)"},
			[]string{`"mine" is on (claimed_at, event_id, source), which lets the same key in twice`, "nothing keeps"}},
		"narrower": {[]string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine PRIMARY KEY (event_id)"},
			[]string{`"mine" is on (event_id) alone, so different keys collide`, "nothing keeps"}},
		"narrower beside the right one": {[]string{validTable, "CREATE UNIQUE INDEX mine ON S.keys (event_id)"},
			[]string{`"mine" is on (event_id) alone`}},
		"deferrable beside the right one": {[]string{validTable, "ALTER TABLE S.keys ADD CONSTRAINT mine UNIQUE (event_id, source) DEFERRABLE"},
			[]string{`"mine" is deferrable`}},
		"expression": {[]string{tableWithoutKey, "CREATE UNIQUE INDEX mine ON S.keys (lower(source), event_id)"},
			[]string{`"mine" is on (event_id, an expression) alone, so different keys collide`, "nothing keeps"}},
		"other columns": {[]string{tableWithoutKey, "CREATE UNIQUE INDEX mine ON S.keys (payload_digest)"},
			[]string{`"mine" is on (payload_digest) alone, so different keys collide`, "nothing keeps"}},
		"a column that is always another": {[]string{tableWithoutKey, "ALTER TABLE S.keys ADD id BIGINT GENERATED ALWAYS AS IDENTITY CONSTRAINT mine UNIQUE"},
			[]string{`"mine" is on (id), not on the key`, "nothing keeps"}},
		"exclusion constraint": {[]string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine EXCLUDE (source WITH =, event_id WITH =)"},
			[]string{`"mine" is an exclusion constraint's`, "nothing keeps"}},
		"invalid": {[]string{validTable, "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'S.keys_pkey'::regclass"},
			[]string{`"keys_pkey" is invalid`, "nothing keeps"}},
		"nondeterministic column": {[]string{caseInsensitiveCollation, tableWithColumn("event_id", "event_id TEXT COLLATE S.any_case NOT NULL")},
			[]string{"event_id has a nondeterministic collation", `COLLATE "C"`}},
		"nondeterministic index beside the right one": {
			[]string{caseInsensitiveCollation, validTable, "CREATE UNIQUE INDEX mine ON S.keys (source COLLATE S.any_case, event_id)"},
			[]string{`"mine" has a nondeterministic collation`}},

		// What somebody has made for a table that is right by itself.
		"heir": {[]string{validTable, "CREATE TABLE S.old () INHERITS (S.keys)"}, []string{"other tables inherit from it", "takes effect again", "NO INHERIT"}},
		"trigger before inserts": {[]string{validTable, createTrigger("BEFORE INSERT OR UPDATE", "S.keys")},
			[]string{"a trigger before each insert", "in flight for ever", "in place of mine"}},
		"trigger on a partition": {[]string{
			validTable + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)", createTrigger("BEFORE INSERT", "S.p"),
		}, []string{"in place of mine"}},
		"insert rule": {[]string{validTable, "CREATE RULE mine AS ON INSERT TO S.keys DO ALSO NOTIFY keys"}, []string{"DROP RULE mine"}},
		"update rule": {[]string{validTable, "CREATE RULE mine AS ON UPDATE TO S.keys DO INSTEAD NOTHING"}, []string{"DROP RULE mine"}},
		"delete rule": {[]string{validTable, "CREATE RULE mine AS ON DELETE TO S.keys DO INSTEAD NOTHING"}, []string{"DROP RULE mine"}},
		"digests that are unique": {[]string{validTable, "CREATE UNIQUE INDEX mine ON S.keys (source, payload_digest)"},
			[]string{`"mine" is on (payload_digest, source) alone, so different keys collide`}},
		"constants that are unique": {[]string{validTable, "ALTER TABLE S.keys ADD tenant INT DEFAULT 0 CONSTRAINT mine UNIQUE"},
			[]string{`"mine" is on (tenant) alone, so different keys collide`}},
		"exclusion of other keys": {[]string{validTable, "ALTER TABLE S.keys ADD CONSTRAINT mine EXCLUDE (event_id WITH =)"},
			[]string{`"mine" is on (event_id) alone, so different keys collide`}},
		"unique in a partition": {[]string{
			validTable + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)", "CREATE UNIQUE INDEX mine ON S.p (event_id)",
		}, []string{`"mine" is on (event_id) alone, so different keys collide`}},
		"keys that go with other rows": {[]string{
			validTable, "CREATE TABLE S.senders (name TEXT PRIMARY KEY)",
			"ALTER TABLE S.keys ADD CONSTRAINT mine FOREIGN KEY (source) REFERENCES S.senders ON DELETE CASCADE",
		}, []string{"a foreign key deletes keys", "take effect again", "mine without ON DELETE CASCADE"}},
		"a partition by itself": {[]string{
			strings.Replace(validTable, "S.keys", "S.whole", 1) + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.keys PARTITION OF S.whole FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
		}, []string{"it is a partition of", "whole", "a part of the keys alone"}},

		"partitioned by time": {[]string{
			strings.Replace(validTable, "event_id)", "event_id, claimed_at)", 1) + " PARTITION BY RANGE (claimed_at)",
			"CREATE TABLE S.p PARTITION OF S.keys DEFAULT",
		}, []string{"partitioned by range", "PARTITION BY HASH", "keys_pkey", "claimed_at", "lets the same key in twice"}},
		"partitioned by list": {[]string{validTable + " PARTITION BY LIST (source)", "CREATE TABLE S.p PARTITION OF S.keys DEFAULT"},
			[]string{"partitioned by list", "PARTITION BY HASH"}},
		"partitioned with a key of the partitions only": {[]string{
			tableWithoutKey + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)", "CREATE UNIQUE INDEX ON S.p (source, event_id)",
		}, []string{"nothing keeps"}},
		"partitioned with a key that lacks a partition's": {[]string{
			tableWithoutKey + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
			"CREATE UNIQUE INDEX mine ON ONLY S.keys (source, event_id)",
		}, []string{`"mine" is invalid`, "nothing keeps"}},
		"a partition is missing": {[]string{
			validTable + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p0 PARTITION OF S.keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
			"CREATE TABLE S.p1 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 1)",
			"CREATE TABLE S.p5 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 5)",
		}, []string{"a partition is missing"}},
		"no partition": {[]string{validTable + " PARTITION BY HASH (source, event_id)"}, []string{"no partition"}},
		"unlogged partition": {[]string{
			validTable + " PARTITION BY HASH (source, event_id)",
			"CREATE UNLOGGED TABLE S.lossy PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
		}, []string{"unlogged partitions lossy"}},

		"source missing":          {[]string{tableWithColumn("completed_at", "")}, []string{"the column completed_at is missing"}},
		"source varchar":          {[]string{tableWithColumn("source", "source VARCHAR(40)")}, []string{"source is character varying(40): want text"}},
		"event_id uuid":           {[]string{tableWithColumn("event_id", "event_id UUID")}, []string{"event_id is uuid: want text"}},
		"payload_digest text":     {[]string{tableWithColumn("payload_digest", "payload_digest TEXT")}, []string{"payload_digest is text: want bytea"}},
		"response_status integer": {[]string{tableWithColumn("response_status", "response_status INT")}, []string{"response_status is integer: want smallint"}},
		"response_header json":    {[]string{tableWithColumn("response_header", "response_header JSON")}, []string{"response_header is json: want jsonb"}},
		"response_raw text":       {[]string{tableWithColumn("response_raw", "response_raw TEXT")}, []string{"response_raw is text: want bytea"}},
		"claimed_at timestamp":    {[]string{tableWithColumn("claimed_at", "claimed_at TIMESTAMP")}, []string{"claimed_at is timestamp without time zone: want"}},
		"completed_at date":       {[]string{tableWithColumn("completed_at", "completed_at DATE")}, []string{"completed_at is date: want"}},
		"a type of that name":     {[]string{"CREATE DOMAIN S.text AS varchar", tableWithColumn("source", "source S.text")}, []string{"the column source is "}},
		"answer not null": {[]string{tableWithColumn("response_status", "response_status SMALLINT NOT NULL")},
			[]string{"response_status is NOT NULL, and a claim leaves it empty"}},
		"generated": {[]string{tableWithColumn("completed_at", "completed_at TIMESTAMPTZ GENERATED ALWAYS AS (claimed_at) STORED")},
			[]string{"completed_at is generated"}},
		"more columns": {[]string{tableWithColumn("completed_at", "completed_at TIMESTAMPTZ, tenant INT NOT NULL")},
			[]string{"tenant is NOT NULL without a default"}},
		"everything at once": {[]string{"CREATE UNLOGGED TABLE S.keys (source INT, tenant INT NOT NULL)"},
			[]string{"unlogged", "source is integer", "event_id is missing", "response_raw is missing", "tenant is NOT NULL", "nothing keeps"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			err := postgres.CheckSchema(context.Background(), pool, createInSchema(t, pool, test.create))
			if !errors.Is(err, store.ErrSchema) {
				t.Fatalf("got %v, want an error that wraps ErrSchema", err)
			}
			for _, part := range test.want {
				if !strings.Contains(err.Error(), part) {
					t.Errorf("%q: want it to contain %q", err, part)
				}
			}
			if !strings.Contains(err.Error(), ".keys ") {
				t.Errorf("%q does not name the table", err)
			}
		})
	}
}

// createTrigger is a trigger for each row that says nothing of what it does.
func createTrigger(when, table string) string {
	return "CREATE TRIGGER mine " + when + " ON " + table + " FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
}

// What somebody has made for the table is let be where no event can take effect twice because of it, or fail without an
// error.
func TestCheckSchemaAcceptsValidTables(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	for name, statements := range map[string][]string{
		"the migration's":    {validTable},
		"unique index":       {tableWithoutKey, "CREATE UNIQUE INDEX ON S.keys (source, event_id)"},
		"other order":        {tableWithoutKey, "CREATE UNIQUE INDEX ON S.keys (event_id, source)"},
		"unique constraint":  {tableWithoutKey, "ALTER TABLE S.keys ADD UNIQUE (source, event_id) INCLUDE (claimed_at)"},
		"default collation":  {tableWithColumn("source", "source TEXT NOT NULL")},
		"other columns":      {tableWithColumn("completed_at", "completed_at TIMESTAMPTZ NOT NULL, id BIGINT GENERATED ALWAYS AS IDENTITY UNIQUE, note TEXT")},
		"dropped column":     {validTable, "ALTER TABLE S.keys ADD gone INT NOT NULL", "ALTER TABLE S.keys DROP gone"},
		"millisecond":        {tableWithColumn("claimed_at", "claimed_at TIMESTAMPTZ(3) NOT NULL")},
		"partial one beside": {validTable, "CREATE UNIQUE INDEX ON S.keys (source, event_id) WHERE completed_at IS NULL"},
		"wider one beside":   {validTable, "CREATE UNIQUE INDEX ON S.keys (source, event_id, claimed_at)"},
		"unique numbers":     {validTable, "ALTER TABLE S.keys ADD id TEXT DEFAULT md5(random()::text) UNIQUE, ADD note TEXT UNIQUE"},
		"exclusion beside":   {validTable, "ALTER TABLE S.keys ADD EXCLUDE (source WITH =, event_id WITH =)"},
		"triggers beside": {validTable, createTrigger("BEFORE UPDATE", "S.keys"), strings.Replace(createTrigger("AFTER INSERT", "S.keys"), "mine", "after", 1),
			strings.Replace(createTrigger("BEFORE INSERT", "S.keys"), "mine", "off", 1), "ALTER TABLE S.keys DISABLE TRIGGER off"},
		"foreign key": {validTable, "CREATE TABLE S.senders (name TEXT PRIMARY KEY)", "ALTER TABLE S.keys ADD FOREIGN KEY (source) REFERENCES S.senders"},
		"heir itself": {strings.Replace(validTable, "S.keys", "S.base", 1), "CREATE TABLE S.keys (" + strings.TrimPrefix(primaryKey, ", ") + ") INHERITS (S.base)"},
		"partitioned by hash": {
			validTable + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p0 PARTITION OF S.keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
			"CREATE TABLE S.p1 PARTITION OF S.keys FOR VALUES WITH (MODULUS 2, REMAINDER 1)",
		},
		"partitioned by hashes of different moduli": {
			validTable + " PARTITION BY HASH (source, event_id)",
			"CREATE TABLE S.p0 PARTITION OF S.keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
			"CREATE TABLE S.p1 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 1)",
			"CREATE TABLE S.p3 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 3)",
			"CREATE TABLE S.p5 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 5)",
		},
		"partitioned by hash of the event": {
			validTable + " PARTITION BY HASH (event_id)", "CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			requireNoError(t, postgres.CheckSchema(context.Background(), pool, createInSchema(t, pool, statements)))
		})
	}
}

// createInSchema runs statements in a schema of their own, which they call S, and gives the table keys in it.
func createInSchema(t *testing.T, pool *sql.DB, statements []string) store.Table {
	t.Helper()
	schema := fmt.Sprintf("s_%d", time.Now().UnixNano())
	exec(t, pool, "CREATE SCHEMA "+schema)
	for _, statement := range statements {
		statement = strings.ReplaceAll(statement, "S.", schema+".")
		exec(t, pool, strings.ReplaceAll(strings.ReplaceAll(statement, "WRAPPER S", "WRAPPER "+schema), "SERVER S", "SERVER "+schema))
	}
	return store.Table{Schema: schema, Name: "keys"}
}

// The name is resolved as a claim resolves it.
func TestCheckSchemaFollowsTheSearchPath(t *testing.T) {
	t.Parallel()
	ctx := context.Background()
	pool, config := newDatabase(t, "ENCODING 'UTF8'")
	exec(t, pool, "CREATE SCHEMA app", `CREATE SCHEMA "App"`, strings.Replace(validTable, "S.keys", `public.keys`, 1),
		strings.Replace(tableWithoutKey, "S.keys", "app.keys", 1), strings.Replace(validTable, "S.keys", `"App"."Keys"`, 1))
	config = config.Copy()
	config.RuntimeParams["search_path"] = `app, "App", public`
	app := stdlib.OpenDB(*config)
	defer app.Close()
	for _, test := range []struct {
		q      store.Querier
		table  string
		usable bool
	}{
		{pool, "keys", true},
		{app, "keys", false},
		{app, "public.keys", true},
		{pool, "Keys", false},
		{app, "Keys", true},
		{pool, "App.Keys", true},
		{pool, "app.Keys", false},
		{pool, "nowhere.keys", false},
	} {
		table, err := store.ParseTable(test.table)
		requireNoError(t, err)
		err = postgres.CheckSchema(ctx, test.q, table)
		if test.usable != (err == nil) || err != nil && !errors.Is(err, store.ErrSchema) {
			t.Errorf("%s: usable %v, got %v", test.table, test.usable, err)
		}
	}

	// A temporary table comes first in every search path.
	conn, err := pool.Conn(ctx)
	requireNoError(t, err)
	defer conn.Close()
	_, err = conn.ExecContext(ctx, strings.Replace(strings.Replace(validTable, "S.keys", "keys", 1), "TABLE", "TEMPORARY TABLE", 1))
	requireNoError(t, err)
	err = postgres.CheckSchema(ctx, conn, store.Table{Name: "keys"})
	if !errors.Is(err, store.ErrSchema) || !strings.Contains(err.Error(), "temporary") {
		t.Errorf("temporary: got %v", err)
	}
}

func TestCheckSchemaRejectsOtherEncodings(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'SQL_ASCII' LC_COLLATE 'C' LC_CTYPE 'C'")
	exec(t, pool, strings.Replace(validTable, "S.", "", 1))
	err := postgres.CheckSchema(context.Background(), pool, store.Table{Name: "keys"})
	if !errors.Is(err, store.ErrSchema) || !strings.Contains(err.Error(), "SQL_ASCII") {
		t.Errorf("got %v", err)
	}
}

// Row-level security is refused where it hides keys from the role that asks, and never switched off by the advice: on
// some platforms that would show the table to everybody.
func TestCheckSchemaAndRowLevelSecurity(t *testing.T) {
	t.Parallel()
	pool, config := newDatabase(t, "ENCODING 'UTF8'")
	role := fmt.Sprintf("role_%d", time.Now().UnixNano())
	exec(t, pool, strings.Replace(validTable, "S.", "public.", 1), "CREATE ROLE "+role+" LOGIN PASSWORD 'x'", "GRANT ALL ON keys TO "+role)
	defer exec(t, pool, "DROP OWNED BY "+role, "DROP ROLE "+role)
	config = config.Copy()
	config.User, config.Password = role, "x"
	worker := stdlib.OpenDB(*config)
	defer worker.Close()
	advice := "CREATE POLICY … TO " + role + " USING (true)"
	for _, step := range []struct{ change, says string }{
		{"ALTER TABLE keys ENABLE ROW LEVEL SECURITY", advice},
		{"CREATE POLICY a_part ON keys TO " + role + " USING (source = 's')", advice},
		{"CREATE POLICY others ON keys TO pg_monitor USING (true)", advice},
		{"CREATE POLICY everything ON keys TO " + role + " USING (true)", ""},
		{"CREATE POLICY fewer ON keys AS RESTRICTIVE USING (source = 's')", advice},
		{"ALTER ROLE " + role + " BYPASSRLS", ""},
	} {
		exec(t, pool, step.change)
		err := postgres.CheckSchema(t.Context(), worker, store.Table{Name: "keys"})
		if (err == nil) != (step.says == "") || err != nil && (!errors.Is(err, store.ErrSchema) || !strings.Contains(err.Error(), step.says)) {
			t.Errorf("%s: got %v, want %q", step.change, err, step.says)
		}
		requireNoError(t, postgres.CheckSchema(t.Context(), pool, store.Table{Name: "keys"})) // the owner sees everything
	}
}

// What newer servers have is judged there.
func TestCheckSchemaOnNewerServers(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	var version int
	requireNoError(t, pool.QueryRow("SELECT current_setting('server_version_num')::int / 10000").Scan(&version))
	const senders = "CREATE TABLE S.senders (name TEXT PRIMARY KEY)"
	for since, test := range map[int]struct {
		create []string
		says   string
	}{
		15: {[]string{validTable, "ALTER TABLE S.keys ADD tenant INT, ADD CONSTRAINT mine UNIQUE NULLS NOT DISTINCT (tenant)"}, `"mine" is on (tenant) alone`},
		18: {[]string{validTable, senders, "ALTER TABLE S.keys ADD FOREIGN KEY (source) REFERENCES S.senders ON DELETE CASCADE NOT ENFORCED"}, ""},
	} {
		if version < since {
			continue
		}
		err := postgres.CheckSchema(t.Context(), pool, createInSchema(t, pool, test.create))
		if (err == nil) != (test.says == "") || err != nil && !strings.Contains(err.Error(), test.says) {
			t.Errorf("PostgreSQL %d: got %v, want %q", since, err, test.says)
		}
	}
}

// It works for a role that may do nothing but see the schema, in a transaction, in every one of pgx's modes, and it
// leaves no rows open: a pool of one would hang.
func TestCheckSchemaWithMinimalPrivileges(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	pool, config := newDatabase(t, "ENCODING 'UTF8'")
	role := fmt.Sprintf("role_%d", time.Now().UnixNano())
	exec(t, pool, "CREATE SCHEMA app", strings.Replace(validTable, "S.", "app.", 1), "CREATE ROLE "+role+" LOGIN PASSWORD 'x'")
	defer exec(t, pool, "DROP OWNED BY "+role, "DROP ROLE "+role)
	table := store.Table{Schema: "app", Name: "keys"}
	config = config.Copy()
	config.User, config.Password = role, "x"
	for granted := range 2 {
		for _, mode := range []pgx.QueryExecMode{
			pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeDescribeExec, pgx.QueryExecModeExec,
			pgx.QueryExecModeSimpleProtocol,
		} {
			config.DefaultQueryExecMode = mode
			one := stdlib.OpenDB(*config)
			one.SetMaxOpenConns(1)
			err := postgres.CheckSchema(ctx, one, table)
			if granted == 0 && (err == nil || errors.Is(err, store.ErrSchema) || !strings.Contains(err.Error(), "permission denied")) {
				t.Errorf("%v: without the right to see it: got %v", mode, err)
			}
			if granted == 1 {
				requireNoError(t, err)
				tx, err := one.BeginTx(ctx, &sql.TxOptions{ReadOnly: true})
				requireNoError(t, err)
				requireNoError(t, postgres.CheckSchema(ctx, tx, table))
				requireNoError(t, tx.Commit())
			}
			requireNoError(t, one.Close())
		}
		exec(t, pool, "GRANT USAGE ON SCHEMA app TO "+role)
	}
	cancel()
	if err := postgres.CheckSchema(ctx, pool, table); !errors.Is(err, context.Canceled) || errors.Is(err, store.ErrSchema) {
		t.Errorf("cancelled: got %v", err)
	}
}
