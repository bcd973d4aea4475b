package inspection

import (
	"context"
	"database/sql"
	"fmt"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// counted is how many keys are read at most, where there is no sample of pages.
const counted = 100_000

// checks are those of a database. The first is that of the schema.
func (i *inspection) checks(tx *gorm.DB) []check {
	switch tx.Name() {
	case "mysql":
		return []check{i.keys(tx, mysql.Dialect{}), i.server}
	case "sqlite":
		return []check{i.keys(tx, sqlite.Dialect{})}
	}
	return []check{i.schema, i.ages, i.distribution, i.holders, i.indexes, i.numbers}
}

func (i *inspection) keys(tx *gorm.DB, dialect sqlbase.Dialect) check {
	return func(ctx context.Context) error {
		database := sqlbase.New(dialect, i.table)
		if err := database.CheckSchema(ctx, store.Executor{Conn: i.q, Logger: logger.Discard}); err != nil {
			return err
		}
		overdue := database.Deletable(i.retention.Minimum, late)
		sample, err := Count(tx, i.table, counted, overdue)
		mayHideOverdue := sample.Keys == counted && !i.retention.Minimum.IsZero() // Protected keys can fill the sample.
		if err == nil && mayHideOverdue {
			sample, err = countAmong(tx, i.table, counted, overdue, overdue)
			sample.Keys = counted
		}
		i.overdue(sample)
		return err
	}
}

// Count counts the keys of each source on MySQL and SQLite, and how many of them are overdue. It reads at most limit
// keys, those that expire first.
func Count(db *gorm.DB, table store.Table, limit int64, overdue sqlbase.Condition) (postgres.Sample, error) {
	return countAmong(db, table, limit, overdue, sqlbase.Condition{SQL: "TRUE"})
}

func countAmong(db *gorm.DB, table store.Table, limit int64, overdue, among sqlbase.Condition) (s postgres.Sample, err error) {
	err = store.Executor{Conn: db.Statement.ConnPool, Logger: logger.Discard}.Query(db.Statement.Context, func(rows *sql.Rows) error {
		var of postgres.Source
		err := rows.Scan(&of.Name, &of.Keys, &of.Overdue)
		s.Sources, s.Keys = append(s.Sources, of), s.Keys+of.Keys
		return err
	}, "SELECT source, COUNT(*), COUNT(CASE WHEN "+overdue.SQL+" THEN 1 END) FROM (SELECT source, claimed_at, expires_at FROM "+
		db.Statement.Quote(table.String())+" WHERE "+among.SQL+" ORDER BY expires_at LIMIT ?) AS k GROUP BY source ORDER BY 2 DESC, 1",
		overdue.ArgsWith(among.ArgsWith(limit)...)...)
	return s, err
}

// server looks at what breaks the promise on MySQL beside the table. It sees the tables that the role has a right on,
// and the threads of a replica with the right PROCESS.
func (i *inspection) server(ctx context.Context) error {
	var tables sql.NullString
	var volatile, replica bool
	var keys int64
	err := gormconn.Unwrap(i.q).QueryRowContext(ctx, `SELECT (SELECT GROUP_CONCAT(TABLE_NAME SEPARATOR ', ') FROM information_schema.TABLES
    WHERE TABLE_SCHEMA = DATABASE() AND ENGINE IN (SELECT ENGINE FROM information_schema.ENGINES WHERE TRANSACTIONS = 'NO')),
  @@innodb_flush_log_at_trx_commit IN (0, 2) OR @@log_bin AND @@sync_binlog <> 1,
  CAST(@@read_only AS BINARY) NOT IN ('0', 'OFF') OR @@innodb_read_only
    OR EXISTS (SELECT 1 FROM information_schema.PROCESSLIST WHERE USER = 'system user' AND COMMAND IN ('Slave_IO', 'Connect')),
  (SELECT COALESCE(MAX(TABLE_ROWS), 0) FROM information_schema.TABLES WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?)`,
		sql.NullString{String: i.table.Schema, Valid: i.table.Schema != ""}, i.table.Name).Scan(&tables, &volatile, &replica, &keys)
	if i.report.Keys == counted {
		i.report.Keys = max(keys, counted)
	}
	if tables.Valid {
		i.report.find("no-transactions", warning,
			fmt.Sprintf("The engine of these tables has no transactions: %q. What a handler writes there stays if it fails, and happens again.", tables.String),
			"For each of them: ALTER TABLE name ENGINE = InnoDB.")
	}
	if volatile {
		i.report.find("not-durable", warning,
			"The server answers a COMMIT before it is on disk. A crash can lose events that were answered, and no sender repeats those.",
			"Set innodb_flush_log_at_trx_commit = 1 and sync_binlog = 1.")
	}
	if replica {
		i.report.find("replica", warning,
			"The server is read-only, or a replica. Deliveries to it fail, or take effect here and once more on its source.",
			"Let all processes of the application, and doctor, connect to the one server that is written to.")
	}
	return err
}
