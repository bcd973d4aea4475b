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

// dsnVariable names the server. Without it one is started.
const dsnVariable = "IDEMPOTENCY_TEST_DSN"

// server is where databases for tests are made.
type server struct {
	dsn      string
	config   *pgx.ConnConfig // what the DSN says
	template string          // a migrated database that is copied for each test
	strategy string          // how it is copied
}

// theServer returns the process's server, or why there is none: every test fails with the same sentence.
var theServer = sync.OnceValues(func() (*server, error) {
	if text := os.Getenv(dsnVariable); text != "" {
		return newServer(text)
	}
	local, err := pgserver.Start(context.Background(), pgserver.Options{
		Tell: func(what string) { fmt.Fprintln(os.Stderr, "gormtest:", what) },
	})
	switch {
	case errors.Is(err, pgserver.ErrNoPrograms), errors.Is(err, pgserver.ErrUnsupported):
		return nil, fmt.Errorf("%w in %s", err, dsnVariable) // which completes their sentence
	case err != nil:
		return nil, err
	}
	return newServer(local.DSN("postgres"))
})

func newServer(text string) (*server, error) {
	config, err := dsn.Parse(text)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", dsnVariable, err)
	}
	s := &server{dsn: strings.TrimSpace(text), config: config}
	if err := s.prepare(); err != nil {
		return nil, fmt.Errorf("the server of %s: %w", dsnVariable, err)
	}
	return s, nil
}

// prepare makes the template, unless another process has.
//
// Copying files costs a quarter of the processor's time that writing the copy through the log does, which is the
// default from PostgreSQL 15 on. But it takes two checkpoints, which are cheap only on a server that does not wait for
// its disk.
func (s *server) prepare() error {
	ctx, cancel := setupContext()
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, s.config)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	var role string
	err = conn.QueryRow(ctx, `SELECT current_user, CASE WHEN current_setting('server_version_num')::int >= 150000
		AND current_setting('fsync') = 'off' THEN ' STRATEGY file_copy' ELSE '' END`).Scan(&role, &s.strategy)
	if err != nil {
		return err
	}
	if err := dropLeftovers(ctx, conn); err != nil {
		return err
	}
	if s.template, err = templateName(role); err != nil {
		return err
	}
	if exists, err := s.hasTemplate(ctx, conn); err != nil || exists {
		return err
	}
	return s.makeTemplate(ctx, conn)
}

func (s *server) hasTemplate(ctx context.Context, conn *pgx.Conn) (exists bool, err error) {
	err = conn.QueryRow(ctx, "SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1)", s.template).Scan(&exists)
	return exists, err
}

// makeTemplate makes it under another name, and gives it its own when it is finished. So whoever is killed meanwhile
// leaves no half of one. Nobody can connect to it, which would keep others from copying it.
func (s *server) makeTemplate(ctx context.Context, conn *pgx.Conn) error {
	draft := newName()
	if _, err := conn.Exec(ctx, "CREATE DATABASE "+draft+" TEMPLATE template0"); err != nil {
		return err
	}
	config := s.config.Copy()
	config.Database = draft
	pool := stdlib.OpenDB(*config)
	err := migrations.Up(ctx, pool)
	_ = pool.Close()
	if err != nil {
		return err
	}
	if _, err := conn.Exec(ctx, "ALTER DATABASE "+draft+" ALLOW_CONNECTIONS false"); err != nil {
		return err
	}
	if _, err = conn.Exec(ctx, "ALTER DATABASE "+draft+" RENAME TO "+s.template); err == nil {
		return nil
	}
	if exists, _ := s.hasTemplate(ctx, conn); exists { // another process was faster
		return s.drop(draft)
	}
	return err
}

// templateName depends on the migrations, and on the role, which owns the tables.
func templateName(role string) (string, error) {
	text, err := migrations.SQL()
	sum := sha256.Sum256([]byte(role + text))
	return "gormtest_template_" + hex.EncodeToString(sum[:8]), err
}

// newName is gormtest_<unix time>_<random>. By the time a later process can tell what a killed one has left behind.
func newName() string {
	return fmt.Sprintf("gormtest_%d_%s", time.Now().Unix(), strings.ToLower(rand.Text()))
}

// dropLeftovers drops what processes have left that were killed a day ago or longer: what is the role's own, and nobody
// is connected to.
func dropLeftovers(ctx context.Context, conn *pgx.Conn) error {
	rows, err := conn.Query(ctx, `SELECT datname FROM pg_database
		WHERE datname ~ '^gormtest_[0-9]{10}_[0-9a-z]{26}$' AND pg_get_userbyid(datdba) = current_user
		AND to_timestamp(split_part(datname, '_', 2)::bigint) < now() - interval '1 day'`)
	if err != nil {
		return err
	}
	names, err := pgx.CollectRows(rows, pgx.RowTo[string])
	for _, name := range names {
		_, _ = conn.Exec(ctx, "DROP DATABASE IF EXISTS "+name) // one that is in use is for a later process
	}
	return err
}

// execute runs statements, each by itself, on a connection of their own. A pool would have goroutines, and users look
// for leaked ones in their tests.
func (s *server) execute(statements ...string) error {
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

// drop drops a database, whoever is connected to it. PostgreSQL 12 has no FORCE that would do both.
func (s *server) drop(name string) error {
	return s.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '"+name+"' AND backend_type = 'client backend'",
		"DROP DATABASE IF EXISTS "+name)
}

// dsnOf returns the DSN of another database on the server. Names here need no quoting.
func (s *server) dsnOf(database string) string {
	changed, err := url.Parse(s.dsn)
	if err != nil || changed.Scheme == "" {
		return s.dsn + " dbname=" + database // the last one of a keyword wins
	}
	changed.Path = "/" + database
	query := changed.Query()
	query.Del("dbname") // which would win over the path
	query.Del("database")
	changed.RawQuery = strings.ReplaceAll(query.Encode(), "+", "%20") // libpq reads no + as a space
	return changed.String()
}
