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
