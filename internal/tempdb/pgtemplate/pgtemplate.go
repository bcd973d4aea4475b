// Package pgtemplate gives each test its own PostgreSQL database, by copying a migrated template. It may import pgx,
// and the packages migrations, dsn and dbname.
package pgtemplate

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"net/url"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/dbname"
	"github.com/gorm-idempotency/idempotency/migrations"
)

var (
	errFixedDatabase = errors.New("cannot replace the database in the DSN: remove a trailing backslash, " +
		"put single quotes around the last value, or percent-encode the special characters of a URL")
	errOtherDatabase = errors.New("a connection to the new test database has reached another database: " +
		"connect directly to the server, not through a pooler or proxy")
)

// Template is a migrated database that is copied for each test.
type Template struct {
	// dsn is that of the server, and config is its parsed form.
	dsn    string
	config *pgx.ConnConfig

	name    string
	options []migrations.Option

	// copyStrategy is the STRATEGY clause for CREATE DATABASE, or "" for the server's default.
	copyStrategy string

	// isVerified means that a DSN has led to a new database. The others take the same route.
	isVerified atomic.Bool

	// idle holds connections between statements. It is not a pool, whose goroutines users' leak checks would report.
	idle chan *pgx.Conn
}

// Open returns the template that has the given migrations, and creates it unless the server has it. Up to maxIdle
// connections stay open until the process ends.
func Open(serverDSN string, maxIdle int, options ...migrations.Option) (*Template, error) {
	config, err := dsn.Parse(serverDSN)
	if err != nil {
		return nil, err
	}
	t := &Template{dsn: strings.TrimSpace(serverDSN), config: config, options: options}
	if maxIdle > 0 { // A channel that is made in a synctest bubble ends the process when it is used outside. A nil one does not.
		t.idle = make(chan *pgx.Conn, maxIdle)
	}
	if t.endsInEmptyValue() {
		t.dsn += "''"
	}
	if _, err := t.configOf(dbname.New()); err != nil {
		return nil, err
	}
	if err := t.prepare(); err != nil {
		return nil, err
	}
	return t, nil
}

// endsInEmptyValue reports whether the DSN ends in a keyword, such as "password=", that would take an appended setting
// for its value. Only the parser can tell that from a value that ends in "=".
func (t *Template) endsInEmptyValue() bool {
	_, err := t.configOf(dbname.New())
	return err != nil && strings.HasSuffix(t.dsn, "=")
}

// Copy creates a database, and returns its name. Until one has succeeded, it checks that [Template.DSN] leads there.
func (t *Template) Copy() (string, error) { return t.copyOf(t.name) }

// Empty is [Template.Copy] for a database without any tables.
func (t *Template) Empty() (string, error) { return t.copyOf("template0") }

func (t *Template) copyOf(original string) (string, error) {
	name := dbname.New()
	if err := t.exec("CREATE DATABASE " + name + " TEMPLATE " + original + t.copyStrategy); err != nil {
		return "", err
	}
	if t.isVerified.Load() {
		return name, nil
	}
	if err := t.verify(name); err != nil {
		return "", errors.Join(err, t.Drop(name))
	}
	t.isVerified.Store(true)
	return name, nil
}

// verify connects with the DSN of a database, and asks the server which database it has opened.
func (t *Template) verify(database string) error {
	config, err := t.configOf(database)
	if err != nil {
		return err
	}
	ctx, cancel := setupContext()
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, config)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	var opened string
	if err := conn.QueryRow(ctx, "SELECT current_database()").Scan(&opened); err != nil {
		return err
	}
	if opened != database {
		return errOtherDatabase
	}
	return nil
}

// configOf parses the DSN of a database, and fails unless the DSN selects that database.
func (t *Template) configOf(database string) (*pgx.ConnConfig, error) {
	config, err := dsn.Parse(t.DSN(database))
	if err != nil || config.Database != database {
		return nil, errFixedDatabase
	}
	return config, nil
}

// Drop terminates a database's sessions and drops it. PostgreSQL 12 does not have DROP DATABASE WITH (FORCE).
func (t *Template) Drop(name string) error {
	return t.exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '"+name+"' AND backend_type = 'client backend'",
		"DROP DATABASE IF EXISTS "+name)
}

// DSN returns the DSN of another database on the server. The name must not need quoting.
func (t *Template) DSN(database string) string {
	isURL := strings.HasPrefix(t.dsn, "postgres://") || strings.HasPrefix(t.dsn, "postgresql://")
	if !isURL {
		return t.dsn + " dbname=" + database // The last value of a keyword applies.
	}
	parsed, err := url.Parse(t.dsn)
	if err != nil { // pgx accepts more than net/url, such as "^" in a password.
		if strings.Contains(t.dsn, "?") {
			return t.dsn + "&dbname=" + database
		}
		return t.dsn + "?dbname=" + database
	}
	parsed.Path = "/" + database
	query := parsed.Query()
	query.Del("dbname") // These parameters would override the path.
	query.Del("database")
	parsed.RawQuery = strings.ReplaceAll(query.Encode(), "+", "%20") // libpq does not decode + as a space.
	return parsed.String()
}

// prepare chooses the copy strategy, drops stale databases, and creates the template unless another process has.
//
// file_copy needs a quarter of the CPU time of copying through the WAL, the default since PostgreSQL 15. But it forces
// two checkpoints, which are cheap only with fsync off.
func (t *Template) prepare() error {
	ctx, cancel := setupContext()
	defer cancel()
	conn, err := pgx.ConnectConfig(ctx, t.config)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	var role string
	err = conn.QueryRow(ctx, `SELECT current_user, CASE WHEN current_setting('server_version_num')::int >= 150000
		AND current_setting('fsync') = 'off' THEN ' STRATEGY file_copy' ELSE '' END`).Scan(&role, &t.copyStrategy)
	if err != nil {
		return err
	}
	if err := dropStaleDatabases(ctx, conn); err != nil {
		return err
	}
	t.name, err = templateName(role, t.options)
	if err != nil {
		return err
	}
	exists, err := t.exists(ctx, conn)
	if err != nil {
		return err
	}
	if exists {
		return nil
	}
	return t.create(ctx, conn)
}

func (t *Template) exists(ctx context.Context, conn *pgx.Conn) (exists bool, err error) {
	err = conn.QueryRow(ctx, "SELECT EXISTS (SELECT FROM pg_database WHERE datname = $1)", t.name).Scan(&exists)
	return exists, err
}

// create builds the template under a temporary name and then renames it, so a killed process cannot leave an
// incomplete one. Connections to it are disallowed, because an open connection would prevent copying it.
func (t *Template) create(ctx context.Context, conn *pgx.Conn) error {
	draft := dbname.New()
	if _, err := conn.Exec(ctx, "CREATE DATABASE "+draft+" TEMPLATE template0"); err != nil {
		return err
	}
	if err := t.migrate(ctx, draft); err != nil {
		return errors.Join(err, t.Drop(draft))
	}
	if _, err := conn.Exec(ctx, "ALTER DATABASE "+draft+" ALLOW_CONNECTIONS false"); err != nil {
		return err
	}
	_, renameErr := conn.Exec(ctx, "ALTER DATABASE "+draft+" RENAME TO "+t.name)
	if renameErr == nil {
		return nil
	}
	createdConcurrently, _ := t.exists(ctx, conn)
	if createdConcurrently {
		return t.Drop(draft)
	}
	return renameErr
}

func (t *Template) migrate(ctx context.Context, database string) error {
	if err := t.verify(database); err != nil {
		return err
	}
	config := t.config.Copy()
	config.Database = database
	pool := stdlib.OpenDB(*config)
	defer pool.Close()
	return migrations.Up(ctx, pool, t.options...)
}

// templateName derives a name from the migrations and from the role, which owns the tables.
func templateName(role string, options []migrations.Option) (string, error) {
	script, err := migrations.SQL(options...)
	if err != nil {
		return "", err
	}
	sum := sha256.Sum256([]byte(role + script))
	return "gormtest_template_" + hex.EncodeToString(sum[:8]), nil
}

// dropStaleDatabases drops the test databases that killed processes have left: those that are more than a day old,
// belong to the current role, and have no connections.
func dropStaleDatabases(ctx context.Context, conn *pgx.Conn) error {
	rows, err := conn.Query(ctx, `SELECT datname FROM pg_database
		WHERE datname ~ '`+dbname.Pattern+`' AND pg_get_userbyid(datdba) = current_user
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

// exec runs statements one by one.
func (t *Template) exec(statements ...string) error {
	ctx, cancel := setupContext()
	defer cancel()
	conn, err := t.connect(ctx)
	if err != nil {
		return err
	}
	for _, statement := range statements {
		if _, err := conn.Exec(ctx, statement); err != nil {
			_ = conn.Close(ctx)
			return err
		}
	}
	select {
	case t.idle <- conn:
	default:
		_ = conn.Close(ctx)
	}
	return nil
}

func (t *Template) connect(ctx context.Context) (*pgx.Conn, error) {
	select {
	case conn := <-t.idle:
		return conn, nil
	default:
		return pgx.ConnectConfig(ctx, t.config)
	}
}

// setupContext is independent of the test's context, so that it also works during cleanup.
func setupContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.Background(), 30*time.Second)
}
