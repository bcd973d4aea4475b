package gormtest

import (
	"context"
	"database/sql"
	"errors"

	"github.com/go-sql-driver/mysql"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/dsn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/dbname"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// mysqlServer implements server for MySQL and MariaDB.
type mysqlServer struct{ config *mysql.Config }

// staleDatabasesQuery selects the test databases that killed processes have left: those that are more than a day old,
// and have no connections.
const staleDatabasesQuery = `SELECT SCHEMA_NAME FROM information_schema.SCHEMATA
WHERE SCHEMA_NAME REGEXP '` + dbname.Pattern + `'
  AND SUBSTRING_INDEX(SUBSTRING_INDEX(SCHEMA_NAME, '_', 2), '_', -1) < UNIX_TIMESTAMP() - 86400
  AND NOT EXISTS (SELECT 1 FROM information_schema.PROCESSLIST WHERE CAST(DB AS BINARY) = CAST(SCHEMA_NAME AS BINARY))`

func openMySQLServer(serverDSN string) (mysqlServer, error) {
	config, err := dsn.ParseMySQL(serverDSN)
	if err != nil {
		return mysqlServer{}, err
	}
	s := mysqlServer{config: config}
	return s, s.connect("", func(ctx context.Context, pool *sql.DB) error {
		names, err := store.ReadCatalog(ctx, pool)(staleDatabasesQuery)
		for _, name := range names {
			_, _ = pool.ExecContext(ctx, "DROP DATABASE IF EXISTS "+name) // It may belong to another user.
		}
		return err
	})
}

// Empty implements server. If the server's default is already utf8mb4, naming it would replace the server's collation.
func (s mysqlServer) Empty() (string, error) {
	name := dbname.New()
	return name, s.connect("", func(ctx context.Context, pool *sql.DB) error {
		const query = "SELECT IF(@@character_set_server = 'utf8mb4', '', ' CHARACTER SET utf8mb4')"
		var charsetClause string
		if err := pool.QueryRowContext(ctx, query).Scan(&charsetClause); err != nil {
			return err
		}
		_, err := pool.ExecContext(ctx, "CREATE DATABASE "+name+charsetClause)
		return err
	})
}

// Migrated implements server.
func (s mysqlServer) Migrated() (string, error) {
	name, err := s.Empty()
	if err != nil {
		return "", err
	}
	err = s.connect(name, func(ctx context.Context, pool *sql.DB) error { return migrations.Up(ctx, pool) })
	if err != nil {
		return "", errors.Join(err, s.Drop(name))
	}
	return name, nil
}

// Drop implements server. It ends the database's sessions, because DROP DATABASE would wait for their transactions.
func (s mysqlServer) Drop(name string) error {
	return s.connect("", func(ctx context.Context, pool *sql.DB) error {
		sessions, err := store.ReadCatalog(ctx, pool)("SELECT ID FROM information_schema.PROCESSLIST WHERE DB = '" + name + "'")
		if err != nil {
			return err
		}
		for _, id := range sessions {
			_, _ = pool.ExecContext(ctx, "KILL "+id) // It may have ended meanwhile.
		}
		_, err = pool.ExecContext(ctx, "DROP DATABASE IF EXISTS "+name)
		return err
	})
}

// DSN implements server. An empty name selects no database.
func (s mysqlServer) DSN(name string) string {
	config := s.config.Clone()
	config.DBName = name
	return config.FormatDSN()
}

func (mysqlServer) dialector(dsn string) gorm.Dialector { return gormmysql.Open(dsn) }

// connect calls use with a pool of its own. A lasting pool has goroutines, which users' leak checks would report.
func (s mysqlServer) connect(database string, use func(context.Context, *sql.DB) error) error {
	pool, err := sql.Open("mysql", s.DSN(database))
	if err != nil {
		return err
	}
	defer pool.Close()
	ctx, cancel := setupContext()
	defer cancel()
	return use(ctx, pool)
}
