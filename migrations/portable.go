package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"strings"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

// onOther is a target on MySQL, MariaDB or SQLite. Processes that migrate at once need no lock of ours: each statement
// says IF NOT EXISTS, and a version is unique.
type onOther struct {
	*target
	versionStatements
	store.Store

	counted, ignore, seconds string // how the database says these
	indexedColumns           string // a query for the first column of each index
}

// choose sets the target's kind of database.
func (t *target) choose(name string) error {
	dialect, err := store.ParseDialect(cmp.Or(name, "postgres"))
	if err != nil {
		return err
	}
	t.folder = dialect
	switch {
	case dialect == "postgres":
		t.on = onPostgres{target: t}
		t.catalog = postgresCatalog{}
		t.folder = "."
		t.turn = turn
	case t.partitions != 0:
		return store.Unsupported("partitions need PostgreSQL")
	case dialect == "mysql":
		t.on = onOther{
			target: t, Store: mysql.New(t.table), counted: "AUTO_INCREMENT", ignore: "IGNORE", seconds: "UNIX_TIMESTAMP(tstamp)",
			indexedColumns: mysqlCatalog{}.indexedColumns(t.table),
		}
		t.catalog = mysqlCatalog{}
	case t.table.Schema != "":
		return store.Unsupported("a table with a schema on SQLite: name the table alone")
	default:
		t.on = onOther{
			target: t, Store: sqlite.New(t.table), counted: "AUTOINCREMENT", ignore: "OR IGNORE", seconds: "0 + strftime('%s', tstamp)",
			indexedColumns: sqliteCatalog{}.indexedColumns(t.table),
		}
		t.catalog = sqliteCatalog{}
		// A transaction waits for other writers only if it begins with a write.
		t.turn = "DELETE FROM " + t.quoted(t.versions) + " WHERE version_id < 0;\n"
	}
	return nil
}

func (t onOther) CreateTable(name string) string {
	return `CREATE TABLE IF NOT EXISTS ` + name + ` (id INTEGER PRIMARY KEY ` + t.counted + `,
  version_id BIGINT NOT NULL UNIQUE, is_applied BOOLEAN NOT NULL, tstamp TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP)`
}

func (t onOther) InsertVersion(string) string { return t.insert("?", "?") }

func (onOther) DeleteVersion(name string) string {
	return "DELETE FROM " + name + " WHERE version_id = ?"
}

// GetMigrationByVersion gives seconds since 1970, which no time zone and no parseTime of the DSN changes.
func (t onOther) GetMigrationByVersion(name string) string {
	return "SELECT " + t.seconds + ", is_applied FROM " + name + " WHERE version_id = ?"
}

func (t onOther) insert(version, applied any) string {
	return fmt.Sprintf("INSERT %s INTO %s (version_id, is_applied) VALUES (%v, %v)", t.ignore, t.quoted(t.versions), version, applied)
}

func (t onOther) createVersions() string {
	return t.CreateTable(t.quoted(t.versions)) + ";\n" + t.insert(0, true) + ";\n"
}

func (t onOther) script() string {
	parts := []string{t.conflictGuard(), t.createVersions()}
	for _, m := range t.migrations() {
		parts = append(parts, m.up, t.insert(m.version, true), ";\n")
	}
	return strings.Join(parts, "")
}

func (onOther) split(script string) []string { return strings.Split(strings.TrimSpace(script), ";\n") }

func (t onOther) look(ctx context.Context, db *sql.DB) error {
	if err := t.readVersions(ctx, db); !t.IsMissingObject(err) {
		return mayNot(err)
	}
	return nil
}

func (t onOther) check(ctx context.Context, db *sql.DB) error {
	return t.CheckSchema(ctx, store.Executor{Conn: db, Logger: logger.Discard})
}

// buildIndexes has nothing to do: they come with the table.
func (onOther) buildIndexes(context.Context, *sql.DB) (complete bool) { return true }
