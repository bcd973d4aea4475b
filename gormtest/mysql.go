package gormtest

import (
	"database/sql"
	"database/sql/driver"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
)

// mysqlDialect is the dialect of MySQL and MariaDB.
type mysqlDialect struct{ mysql.Dialect }

func (mysqlDialect) subtractSeconds(column string) string {
	return column + " - INTERVAL ROUND(? * 1000000) MICROSECOND"
}

// openPool discards a connection after a crash, because the interrupted call may have changed its session's settings.
func (mysqlDialect) openPool(r *Recorder) (*sql.DB, error) {
	return openRelayPool(r, crashErrors{request: store.ConnectionLost(errBroken), conn: driver.ErrBadConn}), nil
}

func (mysqlDialect) canOverlapHandlers(r *Recorder) bool {
	return r.userPool.Stats().MaxOpenConnections != 1
}

func (mysqlDialect) createJournal(r *Recorder, db *gorm.DB) (journal, error) {
	return createRowJournal(r, db, rowJournalSQL{
		tablesQuery: "SELECT TABLE_NAME FROM information_schema.TABLES " +
			"WHERE TABLE_SCHEMA = DATABASE() AND TABLE_TYPE NOT IN ('VIEW', 'SEQUENCE')",
		columnsQuery:  "SELECT COLUMN_NAME FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = ?",
		columnChanged: "NOT (CAST(OLD.%[1]s AS BINARY) <=> CAST(NEW.%[1]s AS BINARY))",
		idType:        "BIGINT UNSIGNED",
		nextID:        "UUID_SHORT()",
		connectionID:  "CONNECTION_ID()",
	})
}

// mysqlProcessListQuery serves the files that may not import a store.
const mysqlProcessListQuery = mysql.ProcessListQuery
