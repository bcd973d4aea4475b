// Package testdb runs a test on every supported database. It may import the database drivers, the library's public
// packages and mysqlserver.
//
// IDEMPOTENCY_TEST_DATABASES selects the databases, as a comma-separated list of postgres, sqlite and mysql. The
// default is "postgres,sqlite". mysql is the MySQL or MariaDB server that package mysqlserver finds. A selected database
// that cannot be started fails the test.
//
// IDEMPOTENCY_TEST_CONTEXT_ONLY=on sets Config.ContextOnly in the suites that call [Configure].
package testdb

import (
	"cmp"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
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

	// GoroutineFallback means that a statement can find its handler by its goroutine. Every database has it, but Each
	// skips the test if Configure sets ContextOnly.
	GoroutineFallback Capability = "goroutine fallback"

	// PostgreSQL, MySQL and SQLite are for tests of one database's own features.
	PostgreSQL Capability = "PostgreSQL"
	MySQL      Capability = "MySQL"
	SQLite     Capability = "SQLite"
)

// Each runs test as a parallel subtest on each selected database that has all of needs.
func Each(t *testing.T, test func(t *testing.T), needs ...Capability) {
	t.Helper()
	if IsContextOnly() && slices.Contains(needs, GoroutineFallback) {
		t.Skip("the test relies on the goroutine fallback, which ContextOnly disables")
	}
	for _, database := range selected(t) {
		if !database.Has(needs...) {
			continue
		}
		t.Run(database.Name, func(t *testing.T) {
			t.Parallel()
			test(t)
		})
	}
}

// All returns a view of t for each selected database, for which [Of] returns that database. It is for fuzz tests, which
// cannot prepare their databases in subtests.
func All(t testing.TB) []testing.TB {
	t.Helper()
	var views []testing.TB
	for _, database := range selected(t) {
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
	var list []Database
	for name := range strings.SplitSeq(cmp.Or(os.Getenv("IDEMPOTENCY_TEST_DATABASES"), "postgres,sqlite"), ",") {
		database, known := databases[strings.TrimSpace(name)]
		if !known {
			t.Fatalf("IDEMPOTENCY_TEST_DATABASES: unknown database %q: want postgres, sqlite or mysql", name)
		}
		list = append(list, database)
	}
	return list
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

// Configure returns config with the settings that the environment selects for a whole suite.
func Configure(config idempotency.Config) idempotency.Config {
	config.ContextOnly = config.ContextOnly || IsContextOnly()
	return config
}

// IsContextOnly reports whether [Configure] sets ContextOnly.
func IsContextOnly() bool { return os.Getenv("IDEMPOTENCY_TEST_CONTEXT_ONLY") == "on" }
