package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"

	"github.com/jackc/pgx/v5/stdlib"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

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
