package sqltext

import (
	"cmp"
	"testing"
)

func TestWithShareLock(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]string{
		"SELECT * FROM t LIMIT ?":       "SELECT * FROM t LIMIT ? LOCK IN SHARE MODE",
		`SELECT 'a\';' FROM t; # x`:     `SELECT 'a\';' FROM t LOCK IN SHARE MODE; # x`,
		"SELECT * FROM t FOR UPDATE":    "",
		"SELECT 1; SELECT 2":            "",
		"SELECT 1 UNION SELECT 2":       "SELECT 1 UNION SELECT 2 LOCK IN SHARE MODE",
		"SELECT 1 UNION ALL (SELECT 2)": "",
		"SHOW TABLES":                   "",
	} {
		want = cmp.Or(want, query) // An empty string means that the query is unchanged.
		if got := WithShareLock(query); got != want {
			t.Errorf("WithShareLock(%q) = %q, want %q", query, got, want)
		}
	}
}
