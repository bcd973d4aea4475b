// Package testpg provides PostgreSQL to the project's tests, and skips those that cannot have it. It imports only
// pgserver, pgx and the standard library, so that the tests of any package can use it.
//
// If IDEMPOTENCY_TEST_DATABASES includes postgres, a missing server fails the test instead.
//
// Importing the package removes DATABASE_URL, IDEMPOTENCY_TABLE and the PG* variables from the environment.
package testpg

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
)

const (
	databasesVariable = "IDEMPOTENCY_TEST_DATABASES"

	// dsnVariable names the server on which gormtest creates its databases.
	dsnVariable = "IDEMPOTENCY_TEST_DSN"
)

// NamedDatabases returns the names in IDEMPOTENCY_TEST_DATABASES, or nil if it is not set.
func NamedDatabases() ([]string, error) {
	list := os.Getenv(databasesVariable)
	if list == "" {
		return nil, nil
	}
	var names []string
	for name := range strings.SplitSeq(list, ",") {
		name = strings.TrimSpace(name)
		if !slices.Contains([]string{"postgres", "sqlite", "mysql"}, name) {
			return nil, fmt.Errorf("%s: unknown database %q: want postgres, sqlite or mysql", databasesVariable, name)
		}
		names = append(names, name)
	}
	return names, nil
}

// Require ends the test unless PostgreSQL is available. Afterwards, IDEMPOTENCY_TEST_DSN names the server. Call it
// before starting subtests, because a test passes if all of its subtests are skipped.
func Require(t testing.TB) {
	t.Helper()
	if err := Check(); err != nil {
		skipOrFail(t, err)
	}
}

// ServerDSN returns the DSN of the server. Call [Require] first.
func ServerDSN() string { return os.Getenv(dsnVariable) }

// Check returns the reason why tests cannot use PostgreSQL, or nil.
func Check() error {
	names, err := NamedDatabases()
	if err != nil {
		return err
	}
	if names != nil && !slices.Contains(names, "postgres") {
		return errors.New("the test needs PostgreSQL: add postgres to " + databasesVariable)
	}
	if ServerDSN() != "" {
		return nil
	}
	return startShared()
}

// startShared starts the server for this process and its children.
var startShared = sync.OnceValue(func() error {
	server, err := pgserver.Start(context.Background(), pgserver.Options{StallTimeout: pgserver.ShortStallTimeout})
	if err != nil {
		return fmt.Errorf("the test needs PostgreSQL: install it or set %s, and rerun with -count=1\n%w", dsnVariable, err)
	}
	dsn := server.DSN("postgres")
	if err := speedUpLogins(context.Background(), dsn); err != nil {
		return fmt.Errorf("prepare the test server: %w", err)
	}
	return os.Setenv(dsnVariable, dsn)
})

// Start starts a server that only the calling test uses, and stops it when the test ends.
func Start(t testing.TB, settings map[string]string) *pgserver.Server {
	t.Helper()
	return start(t, pgserver.Options{Settings: settings})
}

// StartStandby is like [Start], for a streaming standby. It needs an installed PostgreSQL, which has pg_basebackup.
func StartStandby(t testing.TB, primary *pgserver.Server) *pgserver.Server {
	t.Helper()
	return start(t, pgserver.Options{Primary: primary})
}

func start(t testing.TB, options pgserver.Options) *pgserver.Server {
	t.Helper()
	Require(t)
	options.StallTimeout = pgserver.ShortStallTimeout
	server, err := pgserver.Start(t.Context(), options)
	if errors.Is(err, pgserver.ErrNoPrograms) || errors.Is(err, pgserver.ErrUnsupported) {
		skipOrFail(t, fmt.Errorf("the test starts its own server, so it cannot use %s: %w", dsnVariable, err))
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := server.Stop(); err != nil {
			t.Error(err)
		}
	})
	return server
}

func skipOrFail(t testing.TB, reason error) {
	t.Helper()
	names, err := NamedDatabases()
	if err != nil || slices.Contains(names, "postgres") {
		t.Fatal(reason)
	}
	t.Skip(reason)
}
