package main

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5/stdlib"
	gormpostgres "gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
)

// postgresOnlyCommands need methods of store.Admin that only PostgreSQL implements. They are rejected before connecting.
var postgresOnlyCommands = []string{"list", "retain", "serve", "stats"}

// openDriver opens a pool for the named command, with the driver that a DSN selects. It does not connect. This is the
// only place where a command depends on the kind of database that it connects to.
func openDriver(text, command string) (*sql.DB, gorm.Dialector, error) {
	switch dsn.Dialect(text) {
	case "postgres":
		return openPostgres(text)
	case "sqlite":
		return nil, nil, errors.New("the command cannot open SQLite: call migrations.Up, a Sweeper and doctor.Inspect in the application")
	}
	if slices.Contains(postgresOnlyCommands, command) {
		return nil, nil, fmt.Errorf("%s needs PostgreSQL: on MySQL and MariaDB there are migrate, sweep, show, forget and doctor", command)
	}
	return openMySQL(text)
}

func openPostgres(text string) (*sql.DB, gorm.Dialector, error) {
	config, err := dsn.Parse(text)
	if err != nil {
		return nil, nil, err
	}
	if config.RuntimeParams["application_name"] == "" {
		config.RuntimeParams["application_name"] = "idempotency" // This appears in pg_stat_activity.
	}
	pool := stdlib.OpenDB(*config)
	return pool, gormpostgres.New(gormpostgres.Config{Conn: pool}), nil
}
