package sqltext_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

func TestReadsInMySQLSyntax(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]bool{
		`SELECT 'O\'B', "a\"b"`:                          true,
		`SELECT 'C:\'`:                                   true,
		"# it's a read\nSELECT 1":                        true,
		"DESCRIBE orders":                                true,
		"SELECT 1 FROM t /*!80000 FOR SHARE*/":           true,
		"SELECT /*! STRAIGHT_JOIN*/ 1 FROM t FOR UPDATE": false,
		"/*! DELETE FROM t */":                           false,
		`SELECT '\''; DELETE FROM t WHERE name = 'O\'B'`: false,
		`SELECT 'C:\'; DELETE FROM t`:                    false,
		"SELECT 1--1; DELETE FROM t":                     false,
	} {
		if got := sqltext.MySQL.IsRead(query); got != want {
			t.Errorf("IsRead(%q) = %t, want %t", query, got, want)
		}
	}
}

func TestShareLockKeepsVersionedComments(t *testing.T) {
	t.Parallel()
	for query, added := range map[string]string{
		"SELECT 1 FROM t /*!80000 FOR SHARE*/": "",
		"SELECT 1 FROM t /*! LIMIT 1*/":        " LOCK IN SHARE MODE",
	} {
		if got := sqltext.WithShareLock(query); got != query+added {
			t.Errorf("WithShareLock(%q) = %q, want %q", query, got, query+added)
		}
	}
}
