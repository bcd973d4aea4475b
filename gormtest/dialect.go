package gormtest

import (
	"database/sql/driver"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// dialect is what the tools say differently to each database.
type dialect struct {
	syntax      sqltext.Syntax
	quote       string // around a name
	earlier     string // a column's time, less so many seconds
	connect     func(*Recorder) error
	openJournal func(*trial, *gorm.DB) error

	discard         error  // closes a connection that has crashed, whose session may have other settings
	tables, columns string // those that can have triggers, and the columns of one
	id, writer      string // the type of a note's id; its value, and the connection that makes the note
}

var dialects = map[string]dialect{
	"postgres": {quote: `"`, earlier: "%s - make_interval(secs => ?)", connect: (*Recorder).byPgx, openJournal: (*trial).postgresJournal},
	"mysql": {
		connect: (*Recorder).byRelay, openJournal: (*trial).portableJournal, discard: driver.ErrBadConn, syntax: sqltext.MySQL,
		quote: "`", earlier: "%s - INTERVAL ROUND(? * 1000000) MICROSECOND", id: "BIGINT UNSIGNED", writer: "UUID_SHORT(), CONNECTION_ID()",
		tables:  "SELECT TABLE_NAME FROM information_schema.TABLES WHERE TABLE_SCHEMA = DATABASE() AND TABLE_TYPE NOT IN ('VIEW', 'SEQUENCE')",
		columns: "SELECT COLUMN_NAME FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = DATABASE() AND TABLE_NAME = ?",
	},
	"sqlite": {
		connect: (*Recorder).byRelay, openJournal: (*trial).portableJournal,
		quote: `"`, earlier: "strftime('%%Y-%%m-%%d %%H:%%M:%%f', substr(%[1]s, 1, 23), -? || ' seconds') || substr(%[1]s, 24)", id: "INTEGER", writer: "NULL, 0",
		tables:  "SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'table' AND name NOT GLOB 'sqlite_*'",
		columns: "SELECT name FROM pragma_table_info(?)",
	},
}

func (d dialect) quoted(name string) string {
	return d.quote + strings.ReplaceAll(name, d.quote, d.quote+d.quote) + d.quote
}

// portableJournal is the journal on MySQL and SQLite. Their triggers know neither transaction nor statement. So a
// change counts as held if its connection makes it between the claim of a key and the completion.
func (tr *trial) portableJournal(db *gorm.DB) error {
	tr.notes = `SELECT changed, '', held FROM (SELECT id, changed, claims, SUM(claims) OVER (PARTITION BY conn ORDER BY id) > 0 AS held
		FROM gormtest_journal) AS notes WHERE claims >= 0 ORDER BY id`
	tr.busy, tr.empty = "SELECT FALSE", "DELETE FROM gormtest_journal" // a link has rolled back by the time that it is broken
	var tables []string
	err := db.Raw(tr.tables).Scan(&tables).Error
	create := func(what, definition string) {
		if err == nil {
			if _, err = tr.theirs.ExecContext(db.Statement.Context, "CREATE "+what+" "+definition); err == nil {
				tr.drop = append(tr.drop, "DROP "+what)
			}
		}
	}
	note := func(verb, table, changed string, claims int, when string) {
		create(fmt.Sprint("TRIGGER gormtest_", len(tr.drop)), fmt.Sprintf(`AFTER %s ON %s FOR EACH ROW BEGIN INSERT INTO gormtest_journal
			SELECT %s, x'%x', %d FROM (SELECT 1) AS once WHERE %s; END`, verb, table, tr.writer, changed, claims, when))
	}
	create("TABLE gormtest_journal", "(id "+tr.id+" PRIMARY KEY, conn BIGINT, changed BLOB, claims INTEGER)")
	note("INSERT", tr.keys, "", 1, "TRUE")
	note("UPDATE", tr.keys, "", -1, "OLD.completed_at IS NULL AND NEW.completed_at IS NOT NULL")
	for _, name := range tables {
		if table := tr.quoted(name); err == nil && !strings.HasSuffix(tr.keys, table) && !strings.HasSuffix(tr.failures, table) {
			var columns []string
			err = db.Raw(tr.columns, name).Scan(&columns).Error
			for i, column := range columns { // as bytes: a collation may take "a" for "A"
				columns[i] = fmt.Sprintf("HEX(QUOTE(OLD.%[1]s)) <> HEX(QUOTE(NEW.%[1]s))", tr.quoted(column))
			}
			note("INSERT", table, name, 0, "TRUE")
			note("DELETE", table, name, 0, "TRUE")
			note("UPDATE", table, name, 0, strings.Join(columns, " OR "))
		}
	}
	if err != nil {
		return fmt.Errorf("the test needs a database of its own, and the right to create tables and triggers there: %w", err)
	}
	return nil
}
