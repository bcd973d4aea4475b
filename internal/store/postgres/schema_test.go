package postgres_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// newDatabase creates a database and drops it when the test and its parallel subtests have ended.
func newDatabase(t *testing.T, options string) (*sql.DB, *pgx.ConnConfig) {
	t.Helper()
	testpg.Require(t)
	config, err := pgx.ParseConfig(testpg.ServerDSN())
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

// matchesSchemaError reports whether err wraps ErrSchema and contains want. An empty want matches only nil.
func matchesSchemaError(err error, want string) bool {
	if want == "" {
		return err == nil
	}
	return errors.Is(err, store.ErrSchema) && strings.Contains(err.Error(), want)
}

// columns are the column definitions of the migration.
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

// tableWithColumn returns validTable with a different definition of one column. An empty definition omits the column.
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

// requireICU skips the test on a server that was built without ICU. The catalog can list ICU collations even then.
func requireICU(t *testing.T, pool *sql.DB) {
	t.Helper()
	const featureNotSupported = "0A000"
	_, err := pool.ExecContext(t.Context(), `CREATE COLLATION pg_temp.probe (provider = icu, locale = 'und'); DROP COLLATION pg_temp.probe`)
	var rejection *pgconn.PgError
	if errors.As(err, &rejection) && rejection.Code == featureNotSupported {
		t.Skip("the server was built without ICU, so it has no nondeterministic collations")
	}
	requireNoError(t, err)
}

// Every table on which the guarantees would not hold is rejected, with an error that names the table and the problem.
func TestCheckSchemaRejectsInvalidTables(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	for name, test := range map[string]struct {
		create []string
		want   []string
	}{
		"missing": {want: []string{"does not exist", "migrations.Up", "idempotency migrate up"}},
		"view": {
			create: []string{"CREATE VIEW S.keys AS SELECT 1 AS source"},
			want:   []string{"it is a view"},
		},
		"materialized view": {
			create: []string{"CREATE MATERIALIZED VIEW S.keys AS SELECT 1 AS source"},
			want:   []string{"it is a materialized view"},
		},
		"sequence": {
			create: []string{"CREATE SEQUENCE S.keys"},
			want:   []string{"it is a sequence"},
		},
		"index": {
			create: []string{"CREATE TABLE S.t (i int)", "CREATE INDEX keys ON S.t (i)"},
			want:   []string{"it is an index"},
		},
		"composite type": {
			create: []string{"CREATE TYPE S.keys AS (i int)"},
			want:   []string{"it is a composite type"},
		},
		"foreign table": {
			create: []string{
				"CREATE FOREIGN DATA WRAPPER S", "CREATE SERVER S FOREIGN DATA WRAPPER S", "CREATE FOREIGN TABLE S.keys (i int) SERVER S",
			},
			want: []string{"it is a foreign table"},
		},
		"unlogged": {
			create: []string{strings.Replace(validTable, "TABLE", "UNLOGGED TABLE", 1)},
			want:   []string{"unlogged", "SET LOGGED"},
		},

		"no key": {
			create: []string{tableWithoutKey},
			want:   []string{"(source, event_id) has no usable unique constraint", "ADD PRIMARY KEY (source, event_id)"},
		},
		"index that is not unique": {
			create: []string{tableWithoutKey, "CREATE INDEX ON S.keys (source, event_id)"},
			want:   []string{"(source, event_id) has no usable unique constraint"},
		},
		"partial": {
			create: []string{tableWithoutKey, "CREATE UNIQUE INDEX mine ON S.keys (source, event_id) WHERE completed_at IS NOT NULL"},
			want:   []string{`"mine" is partial`, "no usable unique constraint"},
		},
		"deferrable": {
			create: []string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine PRIMARY KEY (source, event_id) DEFERRABLE"},
			want:   []string{`"mine" is deferrable`, "no usable unique constraint"},
		},
		"wider": {
			create: []string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine PRIMARY KEY (source, event_id, claimed_at)"},
			want:   []string{`"mine" is on (claimed_at, event_id, source), which allows duplicate keys`, "no usable unique constraint"},
		},
		"narrower": {
			create: []string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine PRIMARY KEY (event_id)"},
			want:   []string{`"mine" is on (event_id) only, so different keys collide`, "no usable unique constraint"},
		},
		"narrower alongside the primary key": {
			create: []string{validTable, "CREATE UNIQUE INDEX mine ON S.keys (event_id)"},
			want:   []string{`"mine" is on (event_id) only`},
		},
		"deferrable alongside the primary key": {
			create: []string{validTable, "ALTER TABLE S.keys ADD CONSTRAINT mine UNIQUE (event_id, source) DEFERRABLE"},
			want:   []string{`"mine" is deferrable`},
		},
		"expression": {
			create: []string{tableWithoutKey, "CREATE UNIQUE INDEX mine ON S.keys (lower(source), event_id)"},
			want:   []string{`"mine" is on (event_id, an expression) only, so different keys collide`, "no usable unique constraint"},
		},
		"other columns": {
			create: []string{tableWithoutKey, "CREATE UNIQUE INDEX mine ON S.keys (payload_digest)"},
			want:   []string{`"mine" is on (payload_digest) only, so different keys collide`, "no usable unique constraint"},
		},
		"a column that is always distinct": {
			create: []string{tableWithoutKey, "ALTER TABLE S.keys ADD id BIGINT GENERATED ALWAYS AS IDENTITY CONSTRAINT mine UNIQUE"},
			want:   []string{`"mine" is on (id), not on (source, event_id)`, "no usable unique constraint"},
		},
		"exclusion constraint": {
			create: []string{tableWithoutKey, "ALTER TABLE S.keys ADD CONSTRAINT mine EXCLUDE (source WITH =, event_id WITH =)"},
			want:   []string{`"mine" belongs to an exclusion constraint`, "no usable unique constraint"},
		},
		"invalid": {
			create: []string{validTable, "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'S.keys_pkey'::regclass"},
			want:   []string{`"keys_pkey" is invalid`, "no usable unique constraint"},
		},
		"nondeterministic column": {
			create: []string{caseInsensitiveCollation, tableWithColumn("event_id", "event_id TEXT COLLATE S.any_case NOT NULL")},
			want:   []string{"event_id has a nondeterministic collation", `COLLATE "C"`},
		},
		"nondeterministic index alongside the primary key": {
			create: []string{caseInsensitiveCollation, validTable, "CREATE UNIQUE INDEX mine ON S.keys (source COLLATE S.any_case, event_id)"},
			want:   []string{`"mine" has a nondeterministic collation`},
		},

		// The table itself is valid, but an object added to it is not.
		"heir": {
			create: []string{validTable, "CREATE TABLE S.old () INHERITS (S.keys)"},
			want:   []string{"other tables inherit from it", "would be reprocessed", "NO INHERIT"},
		},
		"trigger before inserts": {
			create: []string{validTable, createTrigger("BEFORE INSERT OR UPDATE", "S.keys")},
			want:   []string{"a BEFORE INSERT trigger", "in flight forever", "instead of mine"},
		},
		"trigger on a partition": {
			create: []string{
				validTable + " PARTITION BY HASH (source, event_id)",
				"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)", createTrigger("BEFORE INSERT", "S.p"),
			},
			want: []string{"instead of mine"},
		},
		"insert rule": {
			create: []string{validTable, "CREATE RULE mine AS ON INSERT TO S.keys DO ALSO NOTIFY keys"},
			want:   []string{"DROP RULE mine"},
		},
		"update rule": {
			create: []string{validTable, "CREATE RULE mine AS ON UPDATE TO S.keys DO INSTEAD NOTHING"},
			want:   []string{"DROP RULE mine"},
		},
		"delete rule": {
			create: []string{validTable, "CREATE RULE mine AS ON DELETE TO S.keys DO INSTEAD NOTHING"},
			want:   []string{"DROP RULE mine"},
		},
		"digests that are unique": {
			create: []string{validTable, "CREATE UNIQUE INDEX mine ON S.keys (source, payload_digest)"},
			want:   []string{`"mine" is on (payload_digest, source) only, so different keys collide`},
		},
		"constants that are unique": {
			create: []string{validTable, "ALTER TABLE S.keys ADD tenant INT DEFAULT 0 CONSTRAINT mine UNIQUE"},
			want:   []string{`"mine" is on (tenant) only, so different keys collide`},
		},
		"exclusion of other keys": {
			create: []string{validTable, "ALTER TABLE S.keys ADD CONSTRAINT mine EXCLUDE (event_id WITH =)"},
			want:   []string{`"mine" is on (event_id) only, so different keys collide`},
		},
		"unique in a partition": {
			create: []string{
				validTable + " PARTITION BY HASH (source, event_id)",
				"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)", "CREATE UNIQUE INDEX mine ON S.p (event_id)",
			},
			want: []string{`"mine" is on (event_id) only, so different keys collide`},
		},
		"cascading foreign key": {
			create: []string{
				validTable, "CREATE TABLE S.senders (name TEXT PRIMARY KEY)",
				"ALTER TABLE S.keys ADD CONSTRAINT mine FOREIGN KEY (source) REFERENCES S.senders ON DELETE CASCADE",
			},
			want: []string{"a cascading foreign key can delete keys", "would be reprocessed", "mine without ON DELETE CASCADE"},
		},
		"a partition by itself": {
			create: []string{
				strings.Replace(validTable, "S.keys", "S.whole", 1) + " PARTITION BY HASH (source, event_id)",
				"CREATE TABLE S.keys PARTITION OF S.whole FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
			},
			want: []string{"it is a partition of", "whole", "accepts only some keys"},
		},

		"partitioned by time": {
			create: []string{
				strings.Replace(validTable, "event_id)", "event_id, claimed_at)", 1) + " PARTITION BY RANGE (claimed_at)",
				"CREATE TABLE S.p PARTITION OF S.keys DEFAULT",
			},
			want: []string{"partitioned by range", "PARTITION BY HASH", "keys_pkey", "claimed_at", "allows duplicate keys"},
		},
		"partitioned by list": {
			create: []string{validTable + " PARTITION BY LIST (source)", "CREATE TABLE S.p PARTITION OF S.keys DEFAULT"},
			want:   []string{"partitioned by list", "PARTITION BY HASH"},
		},
		"partitioned with a key of the partitions only": {
			create: []string{
				tableWithoutKey + " PARTITION BY HASH (source, event_id)",
				"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)", "CREATE UNIQUE INDEX ON S.p (source, event_id)",
			},
			want: []string{"no usable unique constraint"},
		},
		"partitioned with a key that lacks a partition's": {
			create: []string{
				tableWithoutKey + " PARTITION BY HASH (source, event_id)",
				"CREATE TABLE S.p PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
				"CREATE UNIQUE INDEX mine ON ONLY S.keys (source, event_id)",
			},
			want: []string{`"mine" is invalid`, "no usable unique constraint"},
		},
		"a partition is missing": {
			create: []string{
				validTable + " PARTITION BY HASH (source, event_id)",
				"CREATE TABLE S.p0 PARTITION OF S.keys FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
				"CREATE TABLE S.p1 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 1)",
				"CREATE TABLE S.p5 PARTITION OF S.keys FOR VALUES WITH (MODULUS 6, REMAINDER 5)",
			},
			want: []string{"a partition is missing"},
		},
		"no partition": {
			create: []string{validTable + " PARTITION BY HASH (source, event_id)"},
			want:   []string{"no partition"},
		},
		"unlogged partition": {
			create: []string{
				validTable + " PARTITION BY HASH (source, event_id)",
				"CREATE UNLOGGED TABLE S.lossy PARTITION OF S.keys FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
			},
			want: []string{"unlogged partitions lossy"},
		},

		"source missing": {
			create: []string{tableWithColumn("completed_at", "")},
			want:   []string{"the column completed_at is missing"},
		},
		"source varchar": {
			create: []string{tableWithColumn("source", "source VARCHAR(40)")},
			want:   []string{"source is character varying(40): want text"},
		},
		"event_id uuid": {
			create: []string{tableWithColumn("event_id", "event_id UUID")},
			want:   []string{"event_id is uuid: want text"},
		},
		"payload_digest text": {
			create: []string{tableWithColumn("payload_digest", "payload_digest TEXT")},
			want:   []string{"payload_digest is text: want bytea"},
		},
		"response_status integer": {
			create: []string{tableWithColumn("response_status", "response_status INT")},
			want:   []string{"response_status is integer: want smallint"},
		},
		"response_header json": {
			create: []string{tableWithColumn("response_header", "response_header JSON")},
			want:   []string{"response_header is json: want jsonb"},
		},
		"response_raw text": {
			create: []string{tableWithColumn("response_raw", "response_raw TEXT")},
			want:   []string{"response_raw is text: want bytea"},
		},
		"claimed_at timestamp": {
			create: []string{tableWithColumn("claimed_at", "claimed_at TIMESTAMP")},
			want:   []string{"claimed_at is timestamp without time zone: want"},
		},
		"completed_at date": {
			create: []string{tableWithColumn("completed_at", "completed_at DATE")},
			want:   []string{"completed_at is date: want"},
		},
		"a type of that name": {
			create: []string{"CREATE DOMAIN S.text AS varchar", tableWithColumn("source", "source S.text")},
			want:   []string{"the column source is "},
		},
		"response not null": {
			create: []string{tableWithColumn("response_status", "response_status SMALLINT NOT NULL")},
			want:   []string{"response_status is NOT NULL, but a claim leaves it NULL"},
		},
		"generated": {
			create: []string{tableWithColumn("completed_at", "completed_at TIMESTAMPTZ GENERATED ALWAYS AS (claimed_at) STORED")},
			want:   []string{"completed_at is generated"},
		},
		"more columns": {
			create: []string{tableWithColumn("completed_at", "completed_at TIMESTAMPTZ, tenant INT NOT NULL")},
			want:   []string{"tenant is NOT NULL without a default"},
		},
		"many problems": {
			create: []string{"CREATE UNLOGGED TABLE S.keys (source INT, tenant INT NOT NULL)"},
			want:   []string{"unlogged", "source is integer", "event_id is missing", "response_raw is missing", "tenant is NOT NULL", "no usable unique constraint"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if slices.Contains(test.create, caseInsensitiveCollation) {
				requireICU(t, pool)
			}
			err := postgres.CheckSchema(context.Background(), pool, createInSchema(t, pool, test.create))
			if !errors.Is(err, store.ErrSchema) {
				t.Fatalf("got %v, want an error that wraps ErrSchema", err)
			}
			for _, part := range test.want {
				if !strings.Contains(err.Error(), part) {
					t.Errorf("got %q, want it to contain %q", err, part)
				}
			}
			if !strings.Contains(err.Error(), ".keys ") {
				t.Errorf("got %q, want it to name the table", err)
			}
		})
	}
}

// createTrigger returns the statement for a row trigger whose purpose the catalog does not reveal.
func createTrigger(when, table string) string {
	return "CREATE TRIGGER mine " + when + " ON " + table + " FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()"
}

// Objects added to the table are accepted unless they can cause an event to be processed twice, or to fail silently.
func TestCheckSchemaAcceptsValidTables(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	for name, statements := range map[string][]string{
		"the migration's":            {validTable},
		"unique index":               {tableWithoutKey, "CREATE UNIQUE INDEX ON S.keys (source, event_id)"},
		"other order":                {tableWithoutKey, "CREATE UNIQUE INDEX ON S.keys (event_id, source)"},
		"unique constraint":          {tableWithoutKey, "ALTER TABLE S.keys ADD UNIQUE (source, event_id) INCLUDE (claimed_at)"},
		"default collation":          {tableWithColumn("source", "source TEXT NOT NULL")},
		"other columns":              {tableWithColumn("completed_at", "completed_at TIMESTAMPTZ NOT NULL, id BIGINT GENERATED ALWAYS AS IDENTITY UNIQUE, note TEXT")},
		"dropped column":             {validTable, "ALTER TABLE S.keys ADD gone INT NOT NULL", "ALTER TABLE S.keys DROP gone"},
		"millisecond":                {tableWithColumn("claimed_at", "claimed_at TIMESTAMPTZ(3) NOT NULL")},
		"extra partial index":        {validTable, "CREATE UNIQUE INDEX ON S.keys (source, event_id) WHERE completed_at IS NULL"},
		"extra wider index":          {validTable, "CREATE UNIQUE INDEX ON S.keys (source, event_id, claimed_at)"},
		"unique numbers":             {validTable, "ALTER TABLE S.keys ADD id TEXT DEFAULT md5(random()::text) UNIQUE, ADD note TEXT UNIQUE"},
		"extra exclusion constraint": {validTable, "ALTER TABLE S.keys ADD EXCLUDE (source WITH =, event_id WITH =)"},
		"harmless triggers": {validTable, createTrigger("BEFORE UPDATE", "S.keys"), strings.Replace(createTrigger("AFTER INSERT", "S.keys"), "mine", "after", 1),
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

// createInSchema runs statements in a new schema, which they refer to as S, and returns its table named keys.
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
		{q: pool, table: "keys", usable: true},
		{q: app, table: "keys", usable: false},
		{q: app, table: "public.keys", usable: true},
		{q: pool, table: "Keys", usable: false},
		{q: app, table: "Keys", usable: true},
		{q: pool, table: "App.Keys", usable: true},
		{q: pool, table: "app.Keys", usable: false},
		{q: pool, table: "nowhere.keys", usable: false},
	} {
		table, err := store.ParseTable(test.table)
		requireNoError(t, err)
		err = postgres.CheckSchema(ctx, test.q, table)
		want := store.ErrSchema
		if test.usable {
			want = nil
		}
		if !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", test.table, err, want)
		}
	}

	// A temporary table comes first in every search path.
	conn, err := pool.Conn(ctx)
	requireNoError(t, err)
	defer conn.Close()
	_, err = conn.ExecContext(ctx, strings.Replace(strings.Replace(validTable, "S.keys", "keys", 1), "TABLE", "TEMPORARY TABLE", 1))
	requireNoError(t, err)
	err = postgres.CheckSchema(ctx, conn, store.Table{Name: "keys"})
	if !matchesSchemaError(err, "temporary") {
		t.Errorf("got %v, want ErrSchema for a temporary table", err)
	}
}

func TestCheckSchemaRejectsOtherEncodings(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'SQL_ASCII' LC_COLLATE 'C' LC_CTYPE 'C'")
	exec(t, pool, strings.Replace(validTable, "S.", "", 1))
	err := postgres.CheckSchema(context.Background(), pool, store.Table{Name: "keys"})
	if !matchesSchemaError(err, "SQL_ASCII") {
		t.Errorf("got %v, want ErrSchema for the encoding", err)
	}
}

// Row-level security is rejected if it hides keys from the current role. The error never suggests disabling it, which
// on some platforms would make the table public.
func TestCheckSchemaAndRowLevelSecurity(t *testing.T) {
	t.Parallel()
	pool, config := newDatabase(t, "ENCODING 'UTF8'")
	role := fmt.Sprintf("role_%d", time.Now().UnixNano())
	exec(t, pool, strings.Replace(validTable, "S.", "public.", 1), "CREATE ROLE "+role+" LOGIN PASSWORD 'x'", "GRANT ALL ON keys TO "+role)
	defer exec(t, pool, "DROP OWNED BY "+role, "DROP ROLE "+role)
	config = config.Copy()
	config.User = role
	config.Password = "x"
	worker := stdlib.OpenDB(*config)
	defer worker.Close()
	advice := "CREATE POLICY … TO " + role + " USING (true)"
	for _, step := range []struct{ change, wantError string }{
		{change: "ALTER TABLE keys ENABLE ROW LEVEL SECURITY", wantError: advice},
		{change: "CREATE POLICY a_part ON keys TO " + role + " USING (source = 's')", wantError: advice},
		{change: "CREATE POLICY others ON keys TO pg_monitor USING (true)", wantError: advice},
		{change: "CREATE POLICY everything ON keys TO " + role + " USING (true)"},
		{change: "CREATE POLICY fewer ON keys AS RESTRICTIVE USING (source = 's')", wantError: advice},
		{change: "ALTER ROLE " + role + " BYPASSRLS"},
	} {
		exec(t, pool, step.change)
		err := postgres.CheckSchema(t.Context(), worker, store.Table{Name: "keys"})
		if !matchesSchemaError(err, step.wantError) {
			t.Errorf("%s: got %v, want %q", step.change, err, step.wantError)
		}
		requireNoError(t, postgres.CheckSchema(t.Context(), pool, store.Table{Name: "keys"})) // The owner sees every row.
	}
}

// Features of newer servers are checked on the versions that have them.
func TestCheckSchemaOnNewerServers(t *testing.T) {
	t.Parallel()
	pool, _ := newDatabase(t, "ENCODING 'UTF8'")
	var version int
	requireNoError(t, pool.QueryRow("SELECT current_setting('server_version_num')::int / 10000").Scan(&version))
	const senders = "CREATE TABLE S.senders (name TEXT PRIMARY KEY)"
	for since, test := range map[int]struct {
		create    []string
		wantError string
	}{
		15: {
			create:    []string{validTable, "ALTER TABLE S.keys ADD tenant INT, ADD CONSTRAINT mine UNIQUE NULLS NOT DISTINCT (tenant)"},
			wantError: `"mine" is on (tenant) only`,
		},
		18: {create: []string{validTable, senders, "ALTER TABLE S.keys ADD FOREIGN KEY (source) REFERENCES S.senders ON DELETE CASCADE NOT ENFORCED"}},
	} {
		if version < since {
			continue
		}
		err := postgres.CheckSchema(t.Context(), pool, createInSchema(t, pool, test.create))
		if !matchesSchemaError(err, test.wantError) {
			t.Errorf("PostgreSQL %d: got %v, want %q", since, err, test.wantError)
		}
	}
}

// CheckSchema works for a role that may only use the schema, inside a transaction, and in each of pgx's query modes. It
// leaves no rows open, which would hang a pool of one connection.
func TestCheckSchemaWithMinimalPrivileges(t *testing.T) {
	t.Parallel()
	pool, config := newDatabase(t, "ENCODING 'UTF8'")
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	role := fmt.Sprintf("role_%d", time.Now().UnixNano())
	exec(t, pool, "CREATE SCHEMA app", strings.Replace(validTable, "S.", "app.", 1), "CREATE ROLE "+role+" LOGIN PASSWORD 'x'")
	defer exec(t, pool, "DROP OWNED BY "+role, "DROP ROLE "+role)
	table := store.Table{Schema: "app", Name: "keys"}
	config = config.Copy()
	config.User = role
	config.Password = "x"
	for _, granted := range []bool{false, true} {
		for _, mode := range []pgx.QueryExecMode{
			pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeDescribeExec, pgx.QueryExecModeExec,
			pgx.QueryExecModeSimpleProtocol,
		} {
			config.DefaultQueryExecMode = mode
			one := stdlib.OpenDB(*config)
			one.SetMaxOpenConns(1)
			err := postgres.CheckSchema(ctx, one, table)
			denied := err != nil && !errors.Is(err, store.ErrSchema) && strings.Contains(err.Error(), "permission denied")
			if !granted && !denied {
				t.Errorf("%v: without USAGE: got %v, want permission denied", mode, err)
			}
			if granted {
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
		t.Errorf("got %v, want context.Canceled and not ErrSchema", err)
	}
}
