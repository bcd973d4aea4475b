package gormtest

import (
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// sqliteDialect is the dialect of SQLite.
type sqliteDialect struct{ sqlite.Dialect }

// subtractSeconds computes to the millisecond, and keeps the rest of the stored text.
func (sqliteDialect) subtractSeconds(column string) string {
	return fmt.Sprintf("strftime('%%Y-%%m-%%d %%H:%%M:%%f', substr(%[1]s, 1, 23), -? || ' seconds') || substr(%[1]s, 24)", column)
}

// openPool keeps a connection after a crash, because an in-memory database would be lost with it. SQLite has no connection
// that could break, so the crash is a full disk, which is also temporary and also ends the transaction.
func (sqliteDialect) openPool(r *Recorder) (*sql.DB, error) {
	diskFull := sqlite.DiskFull(errors.New("gormtest: simulated failure: database or disk is full"))
	return openRelayPool(r, crashErrors{request: diskFull}), nil
}

func (sqliteDialect) canOverlapHandlers(*Recorder) bool { return false }

func (sqliteDialect) createJournal(r *Recorder, db *gorm.DB) (journal, error) {
	return createRowJournal(r, db, rowJournalSQL{
		tablesQuery:   "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND name NOT GLOB 'sqlite_*'",
		columnsQuery:  "SELECT name FROM pragma_table_info(?)",
		columnChanged: "HEX(QUOTE(OLD.%[1]s)) <> HEX(QUOTE(NEW.%[1]s))",
		idType:        "INTEGER",
		nextID:        "NULL", // SQLite assigns the next rowid.
		connectionID:  "0",    // There is only one writer at a time.
	})
}
