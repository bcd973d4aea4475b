// Package testdb runs a test on every supported database. It may import the database drivers, the library's public
// packages, pgtemplate, testpg and mysqlserver.
//
// IDEMPOTENCY_TEST_DATABASES selects the databases, as a comma-separated list of postgres, sqlite and mysql. mysql is the
// MySQL or MariaDB server that package mysqlserver finds. If one of them cannot be started, the test fails. Without the
// variable, tests run on SQLite, and on PostgreSQL if it is available.
//
// IDEMPOTENCY_TEST_CONTEXT_ONLY=on sets Config.ContextOnly in the suites that call [Configure].
package testdb

import (
	"cmp"
	"database/sql"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// Capability is a feature that a test needs and that only some databases have.
type Capability string

// The capabilities.
const (
	// RowLocks means that several transactions can write concurrently.
	RowLocks Capability = "row locks"
	// Server means that the database is a separate process, so it can crash and connections to it can break.
	Server Capability = "server"
	// AbortOnError means that any failed statement aborts its transaction.
	AbortOnError Capability = "abort on error"
	// IsolationLevels means that a transaction can choose its isolation level.
	IsolationLevels Capability = "isolation levels"
	// DeferredConstraints means that a constraint can be checked at commit.
	DeferredConstraints Capability = "deferred constraints"
	// LegacySchemas means that released versions used the table without expiry times.
	LegacySchemas Capability = "legacy schemas"
	// SweepSkipsReferencedKeys means that a sweep skips a key that a foreign key protects, instead of failing.
	SweepSkipsReferencedKeys Capability = "sweep skips referenced keys"
	// SharedAdmin means that the store uses the operator queries of package sqlbase.
	SharedAdmin Capability = "shared operator queries"

	// GoroutineFallback means that a statement can find its handler by its goroutine. Every database has it, but Each
	// skips the test if Configure sets ContextOnly.
	GoroutineFallback Capability = "goroutine fallback"

	// PostgreSQL, MySQL and SQLite are for tests of one database's own features.
	PostgreSQL Capability = "PostgreSQL"
	MySQL      Capability = "MySQL"
	SQLite     Capability = "SQLite"
)

// Each runs test as a parallel subtest on each selected database that has all of needs. If there is none, it skips
// the rest of the test, so call it once and last.
func Each(t *testing.T, test func(t *testing.T), needs ...Capability) {
	t.Helper()
	for _, database := range Require(t, needs...) {
		t.Run(database.Name, func(t *testing.T) {
			t.Parallel()
			database.require(t)
			test(t)
		})
	}
}

// Require returns the selected databases that have all of needs, and skips the test if none is available. A test that
// calls [Each] in its subtests should call Require first.
func Require(t *testing.T, needs ...Capability) []Database {
	t.Helper()
	if IsContextOnly() && slices.Contains(needs, GoroutineFallback) {
		t.Skip("the test relies on the goroutine fallback, which ContextOnly disables")
	}
	suitable := slices.DeleteFunc(selected(t), func(database Database) bool { return !database.Has(needs...) })
	if len(suitable) == 0 {
		t.Skipf("the test needs %s: add it to IDEMPOTENCY_TEST_DATABASES", strings.Join(namesWith(needs), " or "))
	}
	if len(suitable) == 1 {
		suitable[0].require(t) // A test would pass if its only subtest were skipped.
	}
	return suitable
}

// namesWith returns the names of the databases that have all of needs.
func namesWith(needs []Capability) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(databases)), func(name string) bool { return !databases[name].Has(needs...) })
}

// require ends the test if the database is not available. Only PostgreSQL is optional.
func (d Database) require(t testing.TB) {
	t.Helper()
	if d.Has(PostgreSQL) {
		testpg.Require(t)
	}
}

// All returns a view of t for each selected database, for which [Of] returns that database. It is for fuzz tests, which
// cannot prepare their databases in subtests.
func All(t testing.TB) []testing.TB {
	t.Helper()
	var views []testing.TB
	for _, database := range selected(t) {
		isOptional := database.Has(PostgreSQL) && namedDatabases(t) == nil
		if isOptional && testpg.Check() != nil {
			t.Log(testpg.Check())
			continue
		}
		views = append(views, view{TB: t, database: database.Name})
	}
	return views
}

type view struct {
	testing.TB

	database string
}

func (v view) Name() string { return v.TB.Name() + "/" + v.database }

func selected(t testing.TB) []Database {
	t.Helper()
	names := namedDatabases(t)
	if names == nil {
		names = []string{"postgres", "sqlite"}
	}
	var list []Database
	for _, name := range names {
		list = append(list, databases[name])
	}
	return list
}

func namedDatabases(t testing.TB) []string {
	t.Helper()
	names, err := testpg.NamedDatabases()
	if err != nil {
		t.Fatal(err)
	}
	return names
}

// Of returns the database of the enclosing call of [Each], or PostgreSQL outside one.
func Of(t testing.TB) Database {
	t.Helper()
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
		if need != GoroutineFallback && !slices.Contains(d.capabilities, need) {
			return false
		}
	}
	return true
}

// Configure returns config with the settings that the environment selects for a whole suite. On MySQL, it also chooses READ
// COMMITTED unless config has a level.
func Configure(t testing.TB, config idempotency.Config) idempotency.Config {
	t.Helper()
	config.ContextOnly = config.ContextOnly || IsContextOnly()
	if Of(t).Has(MySQL) {
		config.Isolation = cmp.Or(config.Isolation, sql.LevelReadCommitted)
	}
	return config
}

// IsContextOnly reports whether [Configure] sets ContextOnly.
func IsContextOnly() bool { return os.Getenv("IDEMPOTENCY_TEST_CONTEXT_ONLY") == "on" }
