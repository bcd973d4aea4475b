package sqltext_test

import (
	"fmt"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

func TestChangesSession(t *testing.T) {
	t.Parallel()
	for syntax, queries := range map[sqltext.Syntax]map[string]bool{
		sqltext.Standard: {
			"select pg_catalog.Pg_Advisory_Lock(1)":                         true,
			"SET LOCAL lock_timeout = 5; SELECT pg_advisory_lock_shared(1)": true,
			"WITH j AS (SELECT pg_try_advisory_lock(id) FROM jobs) TABLE j": true,
			"PREPARE one AS SELECT 1":                                       true,
			"SELECT pg_advisory_xact_lock(1), 'pg_advisory_lock(1)'":        false,
			"SET work_mem = '1GB'; CREATE TEMPORARY TABLE t ()":             false,
			"": false,
		},
		sqltext.MySQL: {
			"/* import */ set @actor = ?":                           true,
			"/*!40014 SET FOREIGN_KEY_CHECKS=0 */":                  true,
			"DELETE FROM t; CREATE TEMPORARY TABLE staged (id int)": true,
			"USE acme":                           true,
			"DO get_lock('a', 1)":                true,
			"UPDATE t SET target_lock = '; SET'": false,
			"SET STATEMENT max_statement_time = 1 FOR SELECT id FROM t": false,
		},
	} {
		for query, want := range queries {
			if got := syntax.ChangesSession(query); got != want {
				t.Errorf("%q: got %t, want %t", query, got, want)
			}
		}
	}
}

func TestSessionLocks(t *testing.T) {
	t.Parallel()
	args := []any{"a", 2, "c"}
	for syntax, queries := range map[sqltext.Syntax]map[string]string{
		sqltext.Standard: {
			"SELECT pg_advisory_lock(2); SELECT pg_catalog.PG_ADVISORY_UNLOCK ($2)":  `["2"] ["2"]`,
			"SELECT pg_try_advisory_lock(1, HashText($1))":                           `["1" "," "hashtext" "(" "a" ")"] []`,
			"UPDATE jobs SET done = true RETURNING pg_advisory_unlock_shared(id)":    `[] ["id"]`,
			"SELECT pg_advisory_xact_lock(1), 'pg_advisory_unlock(1)'":               `[] []`,
			"DO $$ BEGIN PERFORM pg_advisory_lock(1), pg_advisory_unlock(2); END $$": `["1"] ["2"]`,
			"SELECT pg_advisory_unlock($9":                                           `[] ["$"]`,
		},
		sqltext.MySQL: {
			"SELECT GET_LOCK(?, ?), RELEASE_LOCK(?)":     `["a"] ["c"]`,
			"DO GET_LOCK('a', 10), release_lock(?)":      `["a"] ["a"]`,
			"SELECT release_lock, get_lock FROM options": `[] []`,
		},
	} {
		for query, want := range queries {
			if got := fmt.Sprint(syntax.SessionLocks(query, args)); got != want {
				t.Errorf("%q: got %s, want %s", query, got, want)
			}
		}
	}
}

func TestModifiesRows(t *testing.T) {
	t.Parallel()
	for syntax, queries := range map[sqltext.Syntax]map[string]bool{
		sqltext.Standard: {
			"SELECT pg_advisory_lock(1); UPDATE t SET n = 1":                  true,
			"WITH gone AS (DELETE FROM t) SELECT 1":                           true,
			"WITH held AS (SELECT 1 FOR UPDATE) TABLE held":                   false,
			"SELECT pg_advisory_lock(1); SELECT '; UPDATE t'":                 false,
			"DO $a$ BEGIN PERFORM '$1'; IF found THEN DELETE FROM t; END $a$": true,
			"DO LANGUAGE plpgsql 'BEGIN EXECUTE ''TRUNCATE t''; END'":         true,
			"DO $$ BEGIN PERFORM 'INSERT' FROM t FOR UPDATE; END $$":          false,
			"DO 'BEGIN RAISE NOTICE ''no update''; END'":                      false,
			"DO $$ BEGIN":                   false,
			"TRUNCATE t":                    true,
			"EXECUTE credit(1)":             true,
			"COPY t (a, b) FROM STDIN":      true,
			"COPY (SELECT FROM t) TO 'out'": false,
			"LOAD 'auto_explain'":           false,
		},
		sqltext.MySQL: {
			"SET STATEMENT max_statement_time = 1 FOR UPDATE t SET n = 1": true,
			"SET STATEMENT max_statement_time = 1 FOR SELECT n FROM t":    false,
			"LOAD DATA LOCAL INFILE 'in' INTO TABLE t":                    true,
			"DO 'UPDATE'": false,
		},
	} {
		for query, want := range queries {
			if got := syntax.ModifiesRows(query); got != want {
				t.Errorf("%q: got %t, want %t", query, got, want)
			}
		}
	}
}
