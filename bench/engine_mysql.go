package main

import (
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// mysqlEngine is a MySQL or MariaDB server. Each keeps its default for the binary log: on in MySQL, off in MariaDB.
type mysqlEngine struct {
	server *mysqlserver.TCPServer
	admin  *sql.DB
}

func startMySQL(*bench) (engine, error) { return startMySQLEngine(mysqlserver.FindMySQL()) }

func startMariaDB(*bench) (engine, error) { return startMySQLEngine(mysqlserver.FindMariaDB()) }

func startMySQLEngine(binary string) (engine, error) {
	server, err := mysqlserver.StartTCP(binary, "--innodb-buffer-pool-size=512M")
	if err != nil {
		return nil, err
	}
	admin, err := sql.Open("mysql", server.DSN(server.Address, ""))
	if err != nil {
		return nil, errors.Join(err, server.Stop())
	}
	return mysqlEngine{server: server, admin: admin}, nil
}

func (e mysqlEngine) create(c commits) (location, error) {
	settings := "SET GLOBAL innodb_flush_log_at_trx_commit = 2, GLOBAL sync_binlog = 0"
	if c == durable {
		settings = "SET GLOBAL innodb_flush_log_at_trx_commit = 1, GLOBAL sync_binlog = 1"
	}
	name := newDatabaseName()
	for _, statement := range []string{settings, "CREATE DATABASE " + name + " CHARACTER SET utf8mb4"} {
		if _, err := e.admin.Exec(statement); err != nil {
			return location{}, fmt.Errorf("%s: %w", statement, err)
		}
	}
	return location{
		address:   e.server.Address,
		dialector: func(address string) gorm.Dialector { return mysql.Open(e.server.DSN(address, name)) },
	}, nil
}

func (e mysqlEngine) stop() error { return errors.Join(e.admin.Close(), e.server.Stop()) }
