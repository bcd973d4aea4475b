package demo

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const (
	// maxConnections limits the demo's pool, because the server may be shared.
	maxConnections = 16

	// schemaTimeout limits creating the tables, and dropping them.
	schemaTimeout = time.Minute
)

// database holds the demo's tables, in the user's database or in a temporary one.
type database struct {
	pool *sql.DB
	orm  *gorm.DB

	// prefix begins the name of each table, and needs no quoting. On PostgreSQL it is a schema, because a connection
	// pooler may not allow setting the search path.
	prefix    string
	keysTable string

	// description says where the tables are, and listCommand prints the keys. Neither has the user's password.
	description string
	listCommand string

	// cleanups undo the steps of open, in reverse order.
	cleanups []func() error
}

// open creates the demo's tables. If dataSource is empty, it creates a temporary database first.
func (d *database) open(ctx context.Context, dataSource string, screen Screen) error {
	if dataSource == "" {
		return d.openTemporary(ctx, screen)
	}
	switch connect.Dialect(dataSource) {
	case "mysql":
		return d.openMySQL(ctx, dataSource)
	case "sqlite":
		return d.openSQLite(ctx, dataSource)
	default:
		return d.openPostgres(ctx, dataSource)
	}
}

// close removes whatever open has created, even if open failed.
func (d *database) close() error {
	var err error
	for _, cleanup := range slices.Backward(d.cleanups) {
		err = errors.Join(err, cleanup())
	}
	return err
}

func (d *database) onClose(cleanup func() error) { d.cleanups = append(d.cleanups, cleanup) }

// openTemporary uses a new PostgreSQL server, or a new SQLite file if no server can be started.
func (d *database) openTemporary(ctx context.Context, screen Screen) error {
	server, err := pgserver.Start(ctx, pgserver.Options{
		StallTimeout: pgserver.ShortStallTimeout,
		Tell:         func(message string) { screen.printf("   %s\n", message) },
	})
	if err == nil {
		d.onClose(server.Stop)
		pgserver.UnsetClientVariables()
		return d.openTemporaryPostgres(ctx, server.DSN("postgres"))
	}
	if ctx.Err() != nil {
		return err
	}
	screen.printf("   Using SQLite: %s\n", whyNoServer(err))
	return d.openTemporarySQLite(ctx)
}

// whyNoServer shortens an error of pgserver.Start to one line.
func whyNoServer(err error) string {
	switch {
	case errors.Is(err, pgserver.ErrUnsupported):
		return "the demo cannot start PostgreSQL on this operating system."
	case errors.Is(err, pgserver.ErrNoPrograms):
		return "PostgreSQL did not download or start. Install it, or use --dsn."
	}
	cause, _, _ := strings.Cut(err.Error(), "\n")
	return "PostgreSQL could not be started (" + sanitize.Line(cause) + ")."
}

func (d *database) openTemporaryPostgres(ctx context.Context, dataSource string) error {
	if err := d.openPostgres(ctx, dataSource); err != nil {
		return err
	}
	var version string
	if err := d.pool.QueryRowContext(ctx, `SELECT split_part(current_setting('server_version'), ' ', 1)`).Scan(&version); err != nil {
		return err
	}
	d.description = "PostgreSQL " + version + ", a temporary server"
	d.listCommand = psqlCommand(dataSource, d.keysTable)
	return nil
}

func (d *database) openTemporarySQLite(ctx context.Context) error {
	dir, err := os.MkdirTemp("", "idempotency-demo-")
	if err != nil {
		return fmt.Errorf("create a temporary directory: %w; set TMPDIR to a writable directory, or use --dsn", err)
	}
	d.onClose(func() error { return os.RemoveAll(dir) })
	if err := d.openSQLite(ctx, "file:"+url.PathEscape(filepath.Join(dir, "demo.db"))); err != nil {
		return err
	}
	d.description = "SQLite, a temporary file"
	return nil
}

// openPostgres creates the tables in a new schema.
func (d *database) openPostgres(ctx context.Context, dataSource string) error {
	name := uniqueName()
	d.prefix = name + "."
	d.keysTable = d.prefix + "idempotency_keys"
	if err := d.connect(ctx, dataSource); err != nil {
		return err
	}
	config, err := dsn.Parse(dataSource)
	if err != nil {
		return err
	}
	withoutPassword := fmt.Sprintf("host=%s port=%d user=%s dbname=%s", config.Host, config.Port, config.User, config.Database)
	d.description = fmt.Sprintf("%s at %s:%d, temporary schema %s", config.Database, config.Host, config.Port, name)
	d.listCommand = psqlCommand(withoutPassword, d.keysTable)

	ctx, cancel := schemaContext(ctx)
	defer cancel()
	if _, err := d.pool.ExecContext(ctx, "CREATE SCHEMA "+name); err != nil {
		return fmt.Errorf("create the demo schema: %w", err)
	}
	d.dropOnClose("DROP SCHEMA " + name + " CASCADE")
	if err := migrations.Up(ctx, d.pool, d.migrationOptions()...); err != nil {
		return err
	}
	return d.createApplicationTables(ctx, "CREATE TABLE %s (id bigserial PRIMARY KEY, %s)")
}

// openMySQL creates the tables next to the user's own, because an application's user can rarely create a database.
func (d *database) openMySQL(ctx context.Context, dataSource string) error {
	d.prefix = uniqueName() + "_"
	d.keysTable = d.prefix + "keys"
	if err := d.connect(ctx, dataSource); err != nil {
		return err
	}
	config, err := connect.ParseMySQL(dataSource)
	if err != nil {
		return err
	}
	d.description = fmt.Sprintf("%s at %s, temporary tables %s*", config.DBName, config.Addr, d.prefix)
	d.listCommand = "# First set DSN to the demo's --dsn.\n  " + cliCommand(`"$DSN"`, d.keysTable)

	ctx, cancel := schemaContext(ctx)
	defer cancel()
	drop := "DROP TABLE IF EXISTS " + strings.Join(d.tables(), ", ") //nolint:gosec // The demo generates the names.
	if _, err := d.pool.ExecContext(ctx, drop); err != nil {         // DROP is a separate privilege.
		return fmt.Errorf("the demo needs permission to create and drop its tables: %w", err)
	}
	d.dropOnClose(drop)
	if err := migrations.Up(ctx, d.pool, d.migrationOptions()...); err != nil {
		return err
	}
	return d.createApplicationTables(ctx, "CREATE TABLE %s (id bigint AUTO_INCREMENT PRIMARY KEY, %s) ENGINE=InnoDB CHARSET=utf8mb4")
}

// openSQLite creates the tables next to the user's own. If it has to create the file, close removes that too.
func (d *database) openSQLite(ctx context.Context, dataSource string) error {
	d.prefix = uniqueName() + "_"
	d.keysTable = d.prefix + "keys"
	file, err := dsn.ParseSQLite(dataSource)
	if err != nil {
		return err
	}
	path, err := filepath.Abs(file.Path)
	if err != nil {
		return err
	}
	d.description = fmt.Sprintf("%s, temporary tables %s*", file.Path, d.prefix)
	d.listCommand = cliCommand(sanitize.ShellWord(path), d.keysTable)

	ctx, cancel := schemaContext(ctx)
	defer cancel()
	_, statErr := os.Lstat(file.Path)
	if err := d.connect(ctx, dataSource); err != nil {
		return err
	}
	if errors.Is(statErr, fs.ErrNotExist) {
		d.onClose(func() error { return d.removeIfEmpty(file.Path) })
	}
	d.dropOnClose("DROP TABLE IF EXISTS " + strings.Join(d.tables(), "; DROP TABLE IF EXISTS "))

	script, err := migrations.SQL(append(d.migrationOptions(), migrations.WithDialect("sqlite"))...)
	if err != nil {
		return err
	}
	// In goose's version table, this keyword would create the table sqlite_sequence, which cannot be dropped.
	script = strings.ReplaceAll(script, " AUTOINCREMENT", "")
	if _, err := d.pool.ExecContext(ctx, script); err != nil {
		return connect.ExplainSQLiteError(err)
	}
	return d.createApplicationTables(ctx, "CREATE TABLE %s (id integer PRIMARY KEY, %s)")
}

// removeIfEmpty removes a SQLite file, unless another program has created a table in it.
func (d *database) removeIfEmpty(path string) error {
	var inUse bool
	if err := d.pool.QueryRow("SELECT EXISTS (SELECT 1 FROM sqlite_schema)").Scan(&inUse); err != nil {
		return err
	}
	if inUse {
		return nil
	}
	return errors.Join(d.pool.Close(), os.Remove(path)) // Windows cannot remove an open file.
}

func uniqueName() string { return "idempotency_demo_" + strings.ToLower(rand.Text()[:8]) }

func psqlCommand(dataSource, table string) string {
	return fmt.Sprintf("psql %s \\\n    -x -c 'TABLE %s'", sanitize.ShellWord(dataSource), table)
}

// cliCommand names the running executable, because the CLI may not be installed. quotedDSN is quoted for the shell.
func cliCommand(quotedDSN, table string) string {
	program, err := os.Executable()
	if err != nil {
		program = "idempotency"
	}
	return fmt.Sprintf("%s list \\\n    --dsn %s --table %s", sanitize.ShellWord(program), quotedDSN, table)
}

func (d *database) connect(ctx context.Context, dataSource string) error {
	pool, dialector, err := connect.Open(ctx, dataSource, connect.ReadWriteCreate)
	if err != nil {
		return err
	}
	d.onClose(pool.Close)
	pool.SetMaxOpenConns(maxConnections)
	pool.SetMaxIdleConns(maxConnections)
	if err := connect.Ping(ctx, pool, dataSource); err != nil {
		return err
	}
	d.pool = pool
	d.orm, err = gorm.Open(dialector, &gorm.Config{
		NamingStrategy: schema.NamingStrategy{TablePrefix: d.prefix},
		Logger:         logger.Discard, // The demo's handlers fail on purpose.
	})
	return err
}

// hasOneWriter reports whether a running handler blocks all others.
func (d *database) hasOneWriter() bool { return d.orm.Name() == "sqlite" }

// schemaContext ignores an interrupt. A server could finish an abandoned CREATE after the demo has dropped its tables.
func schemaContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), schemaTimeout)
}

func (d *database) versionTable() string { return d.prefix + "versions" }

func (d *database) migrationOptions() []migrations.Option {
	return []migrations.Option{migrations.WithTable(d.keysTable), migrations.WithVersionTable(d.versionTable()), migrations.WithInbox()}
}

// applicationTables has the columns of [Order], [Payment] and [Invoice], except for the primary key.
var applicationTables = map[string]string{
	"orders":   "event_id text, created_at timestamp NULL",
	"payments": "event_id text, order_id bigint",
	"invoices": "event_id text, amount bigint",
}

// createApplicationTables formats a CREATE TABLE statement with the name and the columns of each table, and runs it.
func (d *database) createApplicationTables(ctx context.Context, format string) error {
	for name, columns := range applicationTables {
		if _, err := d.pool.ExecContext(ctx, fmt.Sprintf(format, d.prefix+name, columns)); err != nil {
			return err
		}
	}
	return nil
}

// tables returns the names of all tables that the demo creates.
func (d *database) tables() []string {
	names := []string{d.keysTable, d.keysTable + "_failures", d.keysTable + "_inbox", d.versionTable(), d.versionTable() + "_inbox"}
	for name := range applicationTables {
		names = append(names, d.prefix+name)
	}
	return names
}

func (d *database) dropOnClose(statement string) {
	d.onClose(func() error {
		ctx, cancel := schemaContext(context.Background())
		defer cancel()
		if _, err := d.pool.ExecContext(ctx, statement); err != nil {
			return fmt.Errorf("drop the demo's tables: %w; remove them with %s", err, statement)
		}
		return nil
	})
}

// Rows counts an event's rows in each table.
type Rows struct{ Orders, Payments, Keys int }

func (r Rows) String() string {
	return countOf(r.Orders, "order") + ", " + countOf(r.Payments, "payment") + " and " + countOf(r.Keys, "idempotency key")
}

// count returns the row counts by event ID. It groups them itself, because MySQL would ignore the case of the IDs.
func (d *database) count(ctx context.Context) (map[string]Rows, error) {
	counts := map[string]Rows{}
	for table, increment := range map[string]func(*Rows){
		d.prefix + "orders":   func(r *Rows) { r.Orders++ },
		d.prefix + "payments": func(r *Rows) { r.Payments++ },
		d.keysTable:           func(r *Rows) { r.Keys++ },
	} {
		var ids []string
		if err := d.orm.WithContext(ctx).Table(table).Pluck("event_id", &ids).Error; err != nil {
			return nil, err
		}
		for _, id := range ids {
			rows := counts[id]
			increment(&rows)
			counts[id] = rows
		}
	}
	return counts, nil
}
