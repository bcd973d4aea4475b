package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"gorm.io/driver/mysql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// databases measures a first delivery on the installed MySQL or MariaDB, and on SQLite. As on PostgreSQL, a commit does
// not wait for the disk.
func (b *bench) databases() (_ *table, err error) {
	server, err := mysqlserver.Start("--innodb-flush-log-at-trx-commit=2", "--sync-binlog=0", "--innodb-buffer-pool-size=512M")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, server.Stop()) }()
	t := &table{Title: "A fresh delivery on other databases", Columns: []string{"bare GORM transaction, ms", "ours ÷ bare"}}
	for _, connections := range []int{1, 8} {
		dsn, err := server.Create()
		if err != nil {
			return nil, err
		}
		const name = `CONCAT(IF(VERSION() LIKE '%MariaDB%', 'MariaDB ', 'MySQL '), SUBSTRING_INDEX(VERSION(), '-', 1))`
		if err := b.freshOn(t, mysql.Open(dsn), name, connections); err != nil {
			return nil, err
		}
	}
	dir, err := os.MkdirTemp("", "")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	file := sqlite.Open(filepath.Join(dir, "bench.db") + "?_journal_mode=WAL&_synchronous=NORMAL")
	return t, b.freshOn(t, file, `'SQLite ' || sqlite_version()`, 1) // SQLite allows only one writer.
}

// freshOn measures an empty database and adds a row to t. name is an SQL expression for the name of the row.
func (b *bench) freshOn(t *table, dialector gorm.Dialector, name string, connections int) error {
	db, err := openGORM(dialector, connections)
	if err != nil {
		return err
	}
	pool, err := db.DB()
	if err != nil {
		return err
	}
	defer pool.Close()
	err = errors.Join(migrations.Up(context.Background(), pool), db.AutoMigrate(&order{}), db.Raw("SELECT "+name).Scan(&name).Error)
	if err != nil {
		return err
	}
	var e effects
	fresh := func(deliver deliverFunc) variant {
		return func() (float64, error) { return meanLatency(connections, e.newEvents(b.deliveries), deliver) }
	}
	took, err := b.compare(fresh(bare(db)), fresh(defaultHandler.library(db)))
	if err != nil {
		return err
	}
	t.add(name+", "+setting{connections: connections}.String(), spreadOf(took[0]), ratio(took[1], took[0]))
	return e.check(pool.QueryRow(countOrders))
}
