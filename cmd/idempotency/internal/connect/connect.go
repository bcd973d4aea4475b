// Package connect opens the database that a DSN names, for the CLI's commands. Its errors never contain a password. It
// may import the database drivers, GORM, and the packages store and dsn.
package connect

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"regexp"

	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Access is what a command does to the database. It determines how a SQLite file is opened. On a server, the user's
// privileges apply instead.
type Access int

// The kinds of access.
const (
	ReadOnly Access = iota
	ReadWrite
	ReadWriteCreate
)

// errUnknownDSN omits the DSN, which could be a misplaced password.
var errUnknownDSN = errors.New("invalid DSN: expected postgres://user:password@host/database, mysql://user:password@host/database " +
	"or the path of an existing SQLite file. To create a SQLite file, run: idempotency migrate up --create --dsn sqlite:PATH")

// Open opens a pool with the driver that a DSN selects. It does not connect to a server.
func Open(ctx context.Context, text string, need Access) (*sql.DB, gorm.Dialector, error) {
	switch Dialect(text) {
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

// Dialect is dsn.Dialect, except that a bare name is a SQLite file if it exists or GOOSE_DRIVER selects SQLite.
func Dialect(text string) string {
	if !dsn.IsBareName(text) {
		return dsn.Dialect(text)
	}
	file, err := dsn.ParseSQLite(text)
	isFile := err == nil && exists(file.Path)
	if isFile || GooseDialect() == "sqlite" {
		return "sqlite"
	}
	return dsn.Dialect(text)
}

// Describe names the database of a DSN, without its credentials. Call it only after [Ping] has succeeded: in a malformed DSN,
// the name of the host or the database can be a part of the password.
func Describe(text string) string {
	switch Dialect(text) {
	case "sqlite":
		if file, err := dsn.ParseSQLite(text); err == nil {
			return "Database " + displayPath(file.Path)
		}
	case "mysql":
		if config, err := ParseMySQL(text); err == nil {
			return fmt.Sprintf("Database %q on %s", config.DBName, config.Addr)
		}
	default:
		if config, err := dsn.Parse(text); err == nil {
			_, address := pgconn.NetworkAddress(config.Host, config.Port)
			return fmt.Sprintf("Database %q on %s", cmp.Or(config.Database, config.User), address) // The server has that default.
		}
	}
	return "Unknown database"
}

// GooseDialect returns the dialect that the environment variable GOOSE_DRIVER specifies, or "".
func GooseDialect() string {
	dialect, err := store.ParseDialect(os.Getenv("GOOSE_DRIVER"))
	if err != nil {
		return ""
	}
	return dialect
}

// Ping makes the first connection of a pool from [Open]. Its error reports if the server is not the kind that the DSN
// specifies.
func Ping(ctx context.Context, pool *sql.DB, text string) error {
	var err error
	if Dialect(text) == "mysql" {
		err = pingMySQL(ctx, pool, text)
	} else {
		err = dsn.ExplainPostgresError(ctx, pool.PingContext(ctx))
	}
	if err != nil {
		return connectionError(err)
	}
	return nil
}

// refusedTLS matches the line that pgx adds for its first attempt, if TLS is optional and the server lacks it.
var refusedTLS = regexp.MustCompile(`\n[^\n]*server refused TLS connection`)

// connectionError omits a failed TLS attempt if a later one reached the server, whose error is then the real cause.
func connectionError(err error) error {
	if _, ok := errors.AsType[*pgconn.PgError](err); ok {
		err = errors.New(refusedTLS.ReplaceAllString(err.Error(), ""))
	}
	return fmt.Errorf("connect to the database: %w", err)
}
