// Package testdb runs a test on every supported database.
//
// IDEMPOTENCY_TEST_DATABASES selects the databases, as a comma-separated list of postgres, sqlite and mysql. The
// default is "postgres,sqlite". mysql is the MySQL or MariaDB server that package mysqllocal finds. A selected database
// that cannot be started fails the test.
package testdb

import (
	"cmp"
	"os"
	"slices"
	"strings"
	"testing"
)

// Capability is something that a test needs and not every database has.
type Capability string

// The capabilities.
const (
	// RowLocks means that several transactions can write concurrently.
	RowLocks Capability = "row locks"
	// FailureLog means that the database has the failures table.
	FailureLog Capability = "failures table"

	// PostgreSQL, MySQL and SQLite are for tests of one database's own features.
	PostgreSQL Capability = "PostgreSQL"
	MySQL      Capability = "MySQL"
	SQLite     Capability = "SQLite"
)

// Each runs test as a parallel subtest on each selected database that has all of needs.
func Each(t *testing.T, test func(t *testing.T), needs ...Capability) {
	t.Helper()
	for name := range strings.SplitSeq(cmp.Or(os.Getenv("IDEMPOTENCY_TEST_DATABASES"), "postgres,sqlite"), ",") {
		database, known := databases[strings.TrimSpace(name)]
		if !known {
			t.Fatalf("IDEMPOTENCY_TEST_DATABASES: unknown database %q: want postgres, sqlite or mysql", name)
		}
		if !database.Has(needs...) {
			continue
		}
		t.Run(database.Name, func(t *testing.T) {
			t.Parallel()
			test(t)
		})
	}
}

// Of returns the database of the enclosing call of [Each], or PostgreSQL outside one.
func Of(t testing.TB) Database {
	for name := range strings.SplitSeq(t.Name(), "/") {
		if database, known := databases[name]; known {
			return database
		}
	}
	return databases["postgres"]
}

// Has reports whether the database has all of the capabilities.
func (d Database) Has(needs ...Capability) bool {
	for _, need := range needs {
		if !slices.Contains(d.capabilities, need) {
			return false
		}
	}
	return true
}
