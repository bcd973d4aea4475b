package sqltext

import "testing"

func TestChangesNothing(t *testing.T) {
	t.Parallel()
	cases := map[bool][]string{
		true: {
			"SELECT count(*), max(a) FROM b WHERE c IN (1, 2) AND (d = 1 OR e = 2)",
			`SELECT * FROM "b" WHERE "b"."id" = $1 ORDER BY "b"."id" LIMIT $2`,
			"SELECT TRIM(a), concat(a, b), date(c), floor(d), json_extract(e, '$.a'), row_number() OVER (ORDER BY a) FROM t",
			"SELECT CAST(a AS decimal(10, 2)) FROM (VALUES (1)) AS t(a)",
			"WITH r(i) AS (SELECT 1) SELECT i FROM r",
			"WITH RECURSIVE r (i, `j`) AS (VALUES (1, 2)), s(k) AS ((SELECT 1) UNION (SELECT 2)) SELECT * FROM r, s",
		},
		false: {
			"SELECT pay(1)", "SELECT app.pay (1)", `SELECT "count"(1)`, "SELECT app.trim(a)", "SELECT json_pay(1)",
			"DELETE FROM b", "SELECT 1 FOR UPDATE", "SELECT trim(pay(1))", "SELECT a, pay(b) AS c FROM t",
			"SELECT * FROM t, pay(a) AS (b int)", "SELECT * FROM t, pay(a) AS p(b)", "SELECT a[1:pay(1)] FROM t",
			"WITH r(i) AS (SELECT pay(1)) SELECT i FROM r", "WITH r(i) AS (DELETE FROM t RETURNING a) SELECT i FROM r",
			"SELECT nextval('s')", "SELECT set_config('a.b', 'c', true)", "SELECT pg_catalog.pg_advisory_xact_lock(1)",
			"SELECT pg_notify('a', 'b')", "SELECT GET_LOCK('a', 1)", "SELECT LAST_INSERT_ID(1)",
		},
	}
	for want, queries := range cases {
		for _, query := range queries {
			for _, syntax := range []Syntax{Standard, MySQL} {
				if got := syntax.ChangesNothing(query); got != want {
					t.Errorf("syntax %d: ChangesNothing(%q) = %t, want %t", syntax, query, got, want)
				}
			}
		}
	}
}

func TestChangesNothingKnowsEachDatabasesFunctions(t *testing.T) {
	t.Parallel()
	for query, owner := range map[string]Syntax{
		"SELECT pg_catalog.to_char(now(), 'YYYY'), a::numeric(10, 2), jsonb_agg(b) FROM t": Standard,
		"WITH r(i) AS NOT MATERIALIZED (SELECT generate_series(1, 2)) TABLE r":             Standard,
		"SELECT strftime('%Y', a), json_group_array(b) FROM t":                             Standard,
		"SELECT DATE_FORMAT(a, '%Y'), IF(b, 1, 2), JSON_UNQUOTE(c) FROM t":                 MySQL,
	} {
		for _, syntax := range []Syntax{Standard, MySQL} {
			if got := syntax.ChangesNothing(query); got != (syntax == owner) {
				t.Errorf("syntax %d: ChangesNothing(%q) = %t, want %t", syntax, query, got, !got)
			}
		}
	}
}
