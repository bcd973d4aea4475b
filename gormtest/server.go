package gormtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
)

// dsnVariable is the environment variable that selects the server. If it is empty, a local PostgreSQL is started.
const dsnVariable = "IDEMPOTENCY_TEST_DSN"

// server creates the databases of tests.
type server interface {
	// Empty creates a database without tables, and Migrated one with the plugin's default tables.
	Empty() (name string, err error)
	Migrated() (name string, err error)

	// Drop drops a database, even if it has connections.
	Drop(name string) error

	DSN(name string) string
	dialector(dsn string) gorm.Dialector
}

// sharedServer returns the server for all tests in the process. If there is none, every test gets the same error.
var sharedServer = sync.OnceValues(func() (server, error) {
	configured := os.Getenv(dsnVariable)
	if configured != "" {
		return openServer(configured)
	}
	local, err := pgserver.Start(context.Background(), pgserver.Options{
		Tell: func(what string) { fmt.Fprintln(os.Stderr, "gormtest:", what) },
	})
	switch {
	case errors.Is(err, pgserver.ErrNoPrograms), errors.Is(err, pgserver.ErrUnsupported):
		return nil, fmt.Errorf("%w in %s", err, dsnVariable) // This completes the text of those errors.
	case err != nil:
		return nil, err
	}
	return openServer(local.DSN("postgres"))
})

func openServer(serverDSN string) (s server, err error) {
	serverDSN = dsn.Unquote(serverDSN)
	switch dsn.Dialect(serverDSN) {
	case "postgres":
		s, err = openPostgresServer(serverDSN)
	case "mysql":
		s, err = openMySQLServer(serverDSN)
	default:
		err = errors.New("the DSN is for SQLite, which needs no server: open a file in t.TempDir() instead")
	}
	if errors.Is(err, dsn.ErrMalformed) {
		err = fmt.Errorf("%w; for MySQL, write user:password@tcp(host:3306)/?parseTime=true", err)
	}
	if err != nil {
		return nil, fmt.Errorf("prepare the test server (%s): %w", dsnVariable, err)
	}
	return s, nil
}

func requireServer(t testing.TB) server {
	t.Helper()
	s, err := sharedServer()
	if err != nil {
		t.Fatalf("gormtest: %v", err)
	}
	return s
}

// newDatabase returns the DSN of a database that create has made, and drops it when the test ends.
func newDatabase(t testing.TB, create func(server) (name string, err error)) string {
	t.Helper()
	s := requireServer(t)
	name, err := create(s)
	if err != nil {
		t.Fatalf("gormtest: create a database, which the role in %s must be allowed to do: %v", dsnVariable, err)
	}
	t.Cleanup(func() {
		if err := s.Drop(name); err != nil {
			t.Logf("gormtest: could not drop database %s; a later test run will drop it: %v", name, err)
		}
	})
	return s.DSN(name)
}
