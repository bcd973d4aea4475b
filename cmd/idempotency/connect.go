package main

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/spf13/cobra"
	gormmysql "gorm.io/driver/mysql"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// dsnEnv is the environment variable that holds the DSN if --dsn is not set.
const dsnEnv = "DATABASE_URL"

// application holds the flags that describe the user's application: its database, and the parts of its Config that a
// command needs.
type application struct {
	dsn    string
	config idempotency.Config
	json   bool // This is the --json flag.
	access access

	// These are set once the command has connected.
	table     store.Table
	admin     store.Admin
	triage    triage.Triage
	retention store.RetentionPolicy
}

// addFlags adds --dsn and --table to a command and its subcommands.
func (a *application) addFlags(command *cobra.Command) {
	flags := command.PersistentFlags()
	flags.StringVar(&a.dsn, "dsn", "", "database `DSN` or SQLite file (default $"+dsnEnv+")")
	flags.StringVar(&a.config.Table, "table", store.DefaultTable, "`NAME` of the keys table")
}

func (a *application) addJSONFlag(command *cobra.Command) {
	command.Flags().BoolVar(&a.json, "json", false, "print the result as JSON")
}

// withDB returns a cobra RunE function that connects to the application's database and calls run. The handle has the
// plugin registered. Errors never contain a password.
func (a *application) withDB(run func(command *cobra.Command, args []string, db *gorm.DB) error) func(*cobra.Command, []string) error {
	return func(command *cobra.Command, args []string) error {
		table, err := store.ParseTable(a.config.Table)
		if err != nil {
			return fmt.Errorf("--table: %w", err)
		}
		a.table = table
		dataSource, err := a.resolveDSN(command)
		if err != nil {
			return err
		}
		pool, dialector, err := openDriver(command.Context(), dataSource, a.access)
		if err != nil {
			return err
		}
		defer pool.Close()
		db, err := a.openGORM(dialector, command.ErrOrStderr())
		if err != nil {
			return err
		}
		if err := ping(command.Context(), pool, dataSource); err != nil {
			return connectionError(err)
		}
		return explainSQLiteError(run(command, args, db.WithContext(command.Context())))
	}
}

// ping makes the first connection. Its error reports if the server is not the kind that the DSN specifies.
func ping(ctx context.Context, pool *sql.DB, dataSource string) error {
	if dialectOf(dataSource) != "mysql" {
		return dsn.ExplainPostgresError(ctx, pool.PingContext(ctx))
	}
	config, err := parseMySQL(dataSource)
	if err != nil {
		return err
	}
	return pingMySQL(ctx, pool, config)
}

var errPostgresServer = errors.New("the DSN is for MySQL, but the server is PostgreSQL: " +
	"correct the port (usually 3306), or use postgres://user:password@host:5432/database")

// pingMySQL limits the wait for the server's greeting, because the driver's timeout covers only the dial. The limit is
// long, since a server may be resuming or resolving the client's name. PostgreSQL never speaks first, and is recognized
// sooner.
func pingMySQL(ctx context.Context, pool *sql.DB, config *mysql.Config) error {
	const probeDelay = time.Second
	limit := max(time.Minute, config.Timeout)
	errSilent := fmt.Errorf("no response within %s: check that the host and port are those of a MySQL or MariaDB server", formatDuration(limit))
	limited, stop := context.WithTimeoutCause(ctx, limit, errSilent)
	defer stop()
	pingCtx, cancel := context.WithCancelCause(limited)
	defer cancel(nil)
	probe := time.AfterFunc(probeDelay, func() {
		if dsn.IsPostgresServer(pingCtx, config.Net, config.Addr) {
			cancel(errPostgresServer)
		}
	})
	defer probe.Stop()

	err := pool.PingContext(pingCtx)
	gaveUp := pingCtx.Err() != nil && ctx.Err() == nil
	if err != nil && gaveUp {
		return context.Cause(pingCtx)
	}
	return err
}

// refusedTLS matches the line that pgx adds for its first attempt, if TLS is optional and the server lacks it.
var refusedTLS = regexp.MustCompile(`\n[^\n]*server refused TLS connection`)

// connectionError omits a failed TLS attempt if a later one reached the server, whose error is then the real cause.
func connectionError(err error) error {
	var fromServer *pgconn.PgError
	if errors.As(err, &fromServer) {
		err = errors.New(refusedTLS.ReplaceAllString(err.Error(), ""))
	}
	return fmt.Errorf("connect to the database: %w", err)
}

// resolveDSN returns the DSN from --dsn or, if that flag is absent, from the environment.
func (a *application) resolveDSN(command *cobra.Command) (string, error) {
	if command.Flags().Changed("dsn") {
		if a.dsn == "" {
			// This is probably an unset shell variable. The environment could point to production, so do not use it.
			return "", errors.New("--dsn is empty")
		}
		return dsn.Unquote(a.dsn), nil
	}
	dataSource := os.Getenv(dsnEnv)
	if dataSource == "" {
		return "", fmt.Errorf("no database specified: use --dsn, or set the environment variable %s", dsnEnv)
	}
	return dsn.Unquote(dataSource), nil
}

// openGORM returns a handle with the plugin registered, and sets a.admin, a.triage and a.retention.
func (a *application) openGORM(dialector gorm.Dialector, stderr io.Writer) (*gorm.DB, error) {
	db, err := gorm.Open(dialector, &gorm.Config{
		Logger:               warningLogger{Interface: logger.Discard, out: stderr},
		DisableAutomaticPing: true,
	})
	if err != nil {
		return nil, err
	}
	if err := db.Use(idempotency.New(a.config)); err != nil {
		return nil, err
	}
	target, err := inspection.TargetOf(db)
	if err != nil {
		return nil, err
	}
	a.admin = target.Admin
	a.triage = target.Triage
	a.retention = target.Retention
	return db, nil
}

// warningLogger is a GORM logger that prints only the library's warnings, one per line.
type warningLogger struct {
	logger.Interface

	out io.Writer
}

func (w warningLogger) Warn(_ context.Context, message string, args ...any) {
	fmt.Fprintf(w.out, message+"\n", args...)
}

// access is what a command does to the database. It determines how a SQLite file is opened. On a server, the user's
// privileges apply instead.
type access int

const (
	readOnly access = iota
	readWrite
	readWriteCreate
)

// errUnknownDSN omits the DSN, which could be a misplaced password.
var errUnknownDSN = errors.New("invalid DSN: expected postgres://user:password@host/database, mysql://user:password@host/database " +
	"or the path of an existing SQLite file. To create a SQLite file, run: idempotency migrate up --create --dsn sqlite:PATH")

// openDriver opens a pool with the driver that a DSN selects. It does not connect to a server.
func openDriver(ctx context.Context, text string, need access) (*sql.DB, gorm.Dialector, error) {
	switch dialectOf(text) {
	case "sqlite":
		return openSQLite(ctx, text, need)
	case "mysql":
		return openMySQL(text)
	}
	if dsn.IsBareName(text) {
		return nil, nil, errUnknownDSN
	}
	return openPostgres(text)
}

// dialectOf is dsn.Dialect, except that a bare name is a SQLite file if it exists or GOOSE_DRIVER selects SQLite.
func dialectOf(text string) string {
	if !dsn.IsBareName(text) {
		return dsn.Dialect(text)
	}
	file, err := dsn.ParseSQLite(text)
	isFile := err == nil && exists(file.Path)
	if isFile || gooseDialect() == "sqlite" {
		return "sqlite"
	}
	return dsn.Dialect(text)
}

// gooseDialect returns the dialect that the environment variable GOOSE_DRIVER specifies, or "".
func gooseDialect() string {
	dialect, err := store.ParseDialect(os.Getenv("GOOSE_DRIVER"))
	if err != nil {
		return ""
	}
	return dialect
}

func openPostgres(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := dsn.Parse(text)
	if err != nil { // PostgreSQL is the default, so the DSN may be meant for another database.
		return nil, nil, fmt.Errorf("%w. For MySQL, use mysql://user:password@host:3306/database or "+
			"user:password@tcp(host:3306)/database. For SQLite, use sqlite:PATH", err)
	}
	if config.RuntimeParams["application_name"] == "" {
		config.RuntimeParams["application_name"] = "idempotency" // This appears in pg_stat_activity.
	}
	pool := stdlib.OpenDB(*config)
	return pool, gormpostgres.New(gormpostgres.Config{Conn: pool}), nil
}

var (
	// mysqlURL captures the user and password, the host and port or the socket, and the database with its parameters.
	// golang-migrate writes the address in the driver's format, as in mysql://user@tcp(host)/database.
	mysqlURL = regexp.MustCompile(`^\w+://(.*@)?(?:(?:(?:tcp)?\()?((?:[\w.-]*|\[.*\])(?::\d+)?)\)?|(unix\([^@]*\)))(/[^@]*)$`)

	// mysqlDSN matches only unambiguous DSNs. If the driver mistook part of a password for another field, it could be
	// printed; an unknown parameter, for example, is sent to the server in a SET statement.
	mysqlDSN = regexp.MustCompile(`^(.*@)?(tcp[46]?|unix)?(\([^@]*\))?/[^/@?]+(\?(\w+=[^/@&]*&?)*)?$`)

	// mysqlUnsafe matches a URL scheme, which the driver would parse as the user, and a parameter that makes it panic.
	mysqlUnsafe = regexp.MustCompile(`^\w+://|[?&]strict=`)

	sslModes = strings.NewReplacer("ssl-mode=DISABLED", "tls=false", "ssl-mode=PREFERRED", "tls=preferred",
		"ssl-mode=REQUIRED", "tls=skip-verify", "ssl-mode=VERIFY_IDENTITY", "tls=true")
)

var (
	errMalformedMySQLDSN = errors.New("invalid MySQL DSN: expected mysql://user:password@host:3306/database with special characters " +
		"percent-encoded, or user:password@tcp(host:3306)/database. Only the parameters of go-sql-driver/mysql are supported")

	errCustomMySQLTLS = errors.New("invalid MySQL DSN: tls must be true, false, skip-verify or preferred. " +
		"The CLI cannot use a TLS configuration that the application registers")
)

// parseMySQL parses a MySQL URL or a DSN in the driver's format. Its error never contains any part of text.
//
// It is not in package dsn, because gormtest would then link the MySQL driver.
func parseMySQL(text string) (*mysql.Config, error) {
	text = strings.TrimSpace(text)
	parts := mysqlURL.FindStringSubmatch(text)
	if parts != nil {
		userInfo, err := url.PathUnescape(parts[1])
		if err != nil {
			return nil, errMalformedMySQLDSN
		}
		address := cmp.Or(parts[3], "tcp("+parts[2]+")")
		text = userInfo + address + sslModes.Replace(parts[4])
	}
	if !mysqlDSN.MatchString(text) || mysqlUnsafe.MatchString(text) {
		return nil, errMalformedMySQLDSN
	}
	config, err := mysql.ParseDSN(text)
	switch {
	case err == nil:
		return config, nil
	case strings.Contains(err.Error(), "unknown config name"): // The driver has no error value for this.
		return nil, errCustomMySQLTLS
	}
	return nil, errMalformedMySQLDSN
}

func openMySQL(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := parseMySQL(text)
	if err != nil {
		return nil, nil, err
	}
	config.Timeout = cmp.Or(config.Timeout, dsn.ConnectTimeout)
	pool, err := sql.Open("mysql", config.FormatDSN())
	if err != nil {
		return nil, nil, err
	}
	return pool, gormmysql.New(gormmysql.Config{Conn: pool, SkipInitializeWithVersion: true}), nil
}
