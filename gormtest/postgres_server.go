package gormtest

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// dsnVariable is the environment variable that selects the server. If it is empty, a local server is started.
const dsnVariable = "IDEMPOTENCY_TEST_DSN"

// testServer is a PostgreSQL server on which the tests' databases are created.
type testServer struct {
	dsn string

	// config is the parsed dsn.
	config *pgx.ConnConfig

	// template is the name of a migrated database that is copied for each test.
	template string

	// copyStrategy is the STRATEGY clause for CREATE DATABASE, or "" for the server's default.
	copyStrategy string
}

// sharedServer returns the server for all tests in the process. If there is none, every test gets the same error.
var sharedServer = sync.OnceValues(func() (*testServer, error) {
	configured := os.Getenv(dsnVariable)
	if configured != "" {
		return newTestServer(configured)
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
	return newTestServer(local.DSN("postgres"))
})

func newTestServer(text string) (*testServer, error) {
	config, err := dsn.Parse(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", dsnVariable, err)
	}
	s := &testServer{dsn: strings.TrimSpace(text), config: config}
	if err := s.prepare(); err != nil {
		return nil, fmt.Errorf("prepare the test server (%s): %w", dsnVariable, err)
	}
	return s, nil
}

// prepare chooses the copy strategy, drops stale databases, and creates the template unless another process has.
//
// file_copy needs a quarter of the CPU time of copying through the WAL, the default since PostgreSQL 15. But it forces
// two checkpoints, which are cheap only with fsync off.
func (s *testServer) prepare() error {
	ctx, cancel := setupContext()
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, s.config)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	var role string
	err = conn.QueryRow(ctx, `SELECT current_user, CASE WHEN current_setting('server_version_num')::int >= 150000
		AND current_setting('fsync') = 'off' THEN ' STRATEGY file_copy' ELSE '' END`).Scan(&role, &s.copyStrategy)
	if err != nil {
		return err
	}
	if err := dropStaleDatabases(ctx, conn); err != nil {
		return err
	}
	s.template, err = templateName(role)
	if err != nil {
		return err
	}
	exists, err := s.hasTemplate(ctx, conn)
	if err != nil {
		return err
	}
	if exists {
		return nil
	}
	return s.createTemplate(ctx, conn)
}

func (s *testServer) hasTemplate(ctx context.Context, conn *pgx.Conn) (exists bool, err error) {
	err = conn.QueryRow(ctx, "SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1)", s.template).Scan(&exists)
	return exists, err
}

// createTemplate builds the template under a temporary name and then renames it, so a killed process cannot leave an
// incomplete one. Connections to it are disallowed, because an open connection would prevent copying it.
func (s *testServer) createTemplate(ctx context.Context, conn *pgx.Conn) error {
	draft := newDatabaseName()
	if _, err := conn.Exec(ctx, "CREATE DATABASE "+draft+" TEMPLATE template0"); err != nil {
		return err
	}
	if err := s.migrate(ctx, draft); err != nil {
		return err
	}
	if _, err := conn.Exec(ctx, "ALTER DATABASE "+draft+" ALLOW_CONNECTIONS false"); err != nil {
		return err
	}
	_, renameErr := conn.Exec(ctx, "ALTER DATABASE "+draft+" RENAME TO "+s.template)
	if renameErr == nil {
		return nil
	}
	createdConcurrently, _ := s.hasTemplate(ctx, conn)
	if createdConcurrently {
		return s.dropDatabase(draft)
	}
	return renameErr
}

func (s *testServer) migrate(ctx context.Context, database string) error {
	config := s.config.Copy()
	config.Database = database
	pool := stdlib.OpenDB(*config)
	defer pool.Close()
	return migrations.Up(ctx, pool)
}

// templateName derives a name from the migrations and from the role, which owns the tables.
func templateName(role string) (string, error) {
	script, err := migrations.SQL()
	if err != nil {
		return "", err
	}
	sum := sha256.Sum256([]byte(role + script))
	return "gormtest_template_" + hex.EncodeToString(sum[:8]), nil
}

// newDatabaseName returns gormtest_<unix time>_<random>. The time lets a later process recognize a stale database.
func newDatabaseName() string {
	return fmt.Sprintf("gormtest_%d_%s", time.Now().Unix(), strings.ToLower(rand.Text()))
}

// dropStaleDatabases drops the test databases that killed processes have left: those that are more than a day old,
// belong to the current role, and have no connections.
func dropStaleDatabases(ctx context.Context, conn *pgx.Conn) error {
	rows, err := conn.Query(ctx, `SELECT datname FROM pg_database
		WHERE datname ~ '^gormtest_[0-9]{10}_[0-9a-z]{26}$' AND pg_get_userbyid(datdba) = current_user
		AND to_timestamp(split_part(datname, '_', 2)::bigint) < now() - interval '1 day'`)
	if err != nil {
		return err
	}
	names, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return err
	}
	for _, name := range names {
		_, _ = conn.Exec(ctx, "DROP DATABASE IF EXISTS "+name) // If it is in use, a later process retries.
	}
	return nil
}

// exec runs statements one by one on a new connection. A pool would have goroutines, which users' leak checks would
// report.
func (s *testServer) exec(statements ...string) error {
	ctx, cancel := setupContext()
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, s.config)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	for _, statement := range statements {
		if _, err := conn.Exec(ctx, statement); err != nil {
			return err
		}
	}
	return nil
}

// dropDatabase terminates a database's sessions and drops it. PostgreSQL 12 does not have DROP DATABASE WITH (FORCE).
func (s *testServer) dropDatabase(name string) error {
	return s.exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '"+name+"' AND backend_type = 'client backend'",
		"DROP DATABASE IF EXISTS "+name)
}

// dsnFor returns the DSN of another database on the server. The name must not need quoting.
func (s *testServer) dsnFor(database string) string {
	parsed, err := url.Parse(s.dsn)
	if err != nil || parsed.Scheme == "" {
		return s.dsn + " dbname=" + database // The last value of a keyword applies.
	}
	parsed.Path = "/" + database
	query := parsed.Query()
	query.Del("dbname") // These parameters would override the path.
	query.Del("database")
	parsed.RawQuery = strings.ReplaceAll(query.Encode(), "+", "%20") // libpq does not decode + as a space.
	return parsed.String()
}
