package sqltext

import (
	"database/sql"
	"slices"
	"testing"
)

func TestSearchPathChange(t *testing.T) {
	t.Parallel()
	name := "search_path"
	args := []any{name, "tenant", false, true, &name, sql.NullBool{Bool: true, Valid: true}, nil, []byte(name)}
	cases := map[Lifetime][]string{
		ForSession: {
			"SET search_path TO a", "set session SEARCH_PATH = a", "SELECT 1; SET SCHEMA 'a'", `SET "search_path" = a`,
			"SET LOCAL search_path TO a; SET search_path TO b",
			"SELECT set_config('search_path', 'a, b', false)", "SELECT pg_catalog.SET_CONFIG('Search_Path'::text, $2, 'f')",
			"SELECT set_config($1, $2, $3)", "SELECT set_config($5, $2, $7)", "SELECT set_config(CAST($8 AS text), $2, $99)",
			"SELECT set_config($$search_path$$, concat(a, true), false)", `SELECT "set_config"(E'search_path', 'a', NULL)`,
			"SELECT set_config('search_path', 'a', is_local) FROM t", "SELECT set_config('search_path', 'a', true AND false)",
			"SELECT set_config('a.b', set_config('search_path', 'a', false), true)",
			"SELECT set_config('search_path', set_config('search_path', 'a', true), false)",
			"SELECT set_config('search_path', 'a', true), set_config('search_path', 'a', false)",
			"UPDATE t SET a = set_config('search_path', 'a', false)", "SELECT set_config('search_path', ",
		},
		ForTransaction: {
			"SET LOCAL search_path TO a", "SET LOCAL SCHEMA 'a'", "SELECT set_config('search_path', concat($2, ',', 'public'), TRUE)",
			"SELECT set_config($1, $2, $4::boolean)", "SELECT set_config($1, $2, ($6))", "SELECT set_config('search_path', 'a', 't')",
			"SELECT set_config('search_path', 'a', true), set_config('app.tenant', 'a', false)",
		},
		Unchanged: {
			"SET statement_timeout = 1", "SET LOCAL ROLE a", "UPDATE a SET search_path = 1", "SHOW search_path",
			"SELECT set_config('app.tenant', 'search_path', false)", "SELECT set_config($2, $1, false)",
			"SELECT set_config('search_path' || '.a', 'b', false)", "SELECT set_config FROM t",
			"SELECT 'set_config(''search_path'', ''a'', false)'", "SELECT current_setting('search_path')",
		},
	}
	for want, queries := range cases {
		for _, query := range queries {
			if got := SearchPathChange(query, args); got != want {
				t.Errorf("SearchPathChange(%q) = %d, want %d", query, got, want)
			}
		}
	}
}

func TestChangesDatabase(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]bool{
		"USE a": true, "SELECT 1; use`a`": true, "/*!50000 USE a */": true, "SET STATEMENT a = 1 FOR USE b": true,
		"SELECT * FROM t USE INDEX (a)": false, "# USE a": false, `SELECT '\'; USE a'`: false,
	} {
		if got := ChangesDatabase(query); got != want {
			t.Errorf("ChangesDatabase(%q) = %t, want %t", query, got, want)
		}
	}
}

func TestLocalSettings(t *testing.T) {
	t.Parallel()
	args := []any{"App.Tenant", "acme", true, false}
	for query, want := range map[string][]string{
		"SET LOCAL app.tenant = 'a'; set local Role reader":           {"app.tenant", "role"},
		`SET LOCAL "app"."Tenant" TO 'a'`:                             {"app.tenant"},
		"SET LOCAL SCHEMA 'a'; SET LOCAL TIME ZONE 'UTC'":             {"search_path", "timezone"},
		"SET LOCAL SESSION AUTHORIZATION reader":                      {"role", "session_authorization"},
		"SELECT set_config($1, $2, $3), set_config('a.b', $2, $4)":    {"app.tenant"},
		"SELECT set_config('a.b', 'c', is_local) FROM t":              {"a.b"},
		"SELECT set_config(key, value, true) FROM jsonb_each_text(1)": {""},
		"SELECT set_config(key, value, FALSE) FROM t":                 nil,
		"SET app.tenant = 'a'; SET CONSTRAINTS ALL DEFERRED":          nil,
		"SET LOCAL TRANSACTION READ ONLY; SET LOCAL seed = 0.5":       nil,
		"UPDATE t SET local = 'SET LOCAL a.b = 1'":                    nil,
	} {
		if got := LocalSettings(query, args); !slices.Equal(got, want) {
			t.Errorf("LocalSettings(%q) = %q, want %q", query, got, want)
		}
	}
}

func TestLeavesData(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		syntax Syntax
		query  string
		want   bool
	}{
		{Standard, "SET LOCAL app.tenant = 'a'; SELECT 1; RESET ALL", true},
		{Standard, "DECLARE c CURSOR FOR SELECT 1; FETCH c; MOVE c; CLOSE c", true},
		{Standard, "PRAGMA table_info(t)", true},
		{Standard, "PRAGMA user_version", true},
		{Standard, "PRAGMA user_version = 2", false},
		{Standard, "PRAGMA user_version(2)", false},
		{Standard, "PRAGMA optimize", false},
		{Standard, "DECLARE c CURSOR FOR SELECT * FROM t FOR UPDATE", false},
		{Standard, "SET a = 1; DELETE FROM t", false},
		{Standard, "SELECT 1 INTO t", false},
		{Standard, "DO $$ BEGIN END $$", false},
		{MySQL, "SET @a = (SELECT 1)", true},
		{MySQL, "SELECT 1 INTO @a", true},
		{MySQL, "SET STATEMENT max_statement_time = 1 FOR SELECT 1", true},
		{MySQL, "SET STATEMENT max_statement_time = 1 FOR DELETE FROM t", false},
		{MySQL, "SELECT a INTO @a FROM t FOR UPDATE", false},
		{MySQL, "SELECT 1 INTO OUTFILE 'f'", false},
		{MySQL, "SET GLOBAL read_only = 1", false},
		{MySQL, "RESET MASTER", false},
	} {
		if got := test.syntax.LeavesData(test.query); got != test.want {
			t.Errorf("%s: got %t, want %t", test.query, got, test.want)
		}
	}
}
