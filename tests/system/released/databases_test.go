package released

import (
	"path/filepath"
	"reflect"
	"testing"

	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// database is a test database. A new one has the worker's effects table, but no migrations.
type database struct {
	*gorm.DB
	dsn string
}

var databases = map[string]func(*testing.T) database{
	"postgres": newPostgres,
	"mysql":    newMySQL,
	"sqlite":   newSQLite,
}

func newPostgres(t *testing.T) database {
	conn := connect(t, "DROP SCHEMA public CASCADE; CREATE SCHEMA public")
	requireNoError(t, conn.Close(t.Context()))
	return openDatabase(t, postgres.Open, conn.Config().ConnString())
}

// newMySQL uses MySQL or MariaDB, whichever is on PATH.
func newMySQL(t *testing.T) database {
	return openDatabase(t, mysql.Open, mysqlserver.DSN(t))
}

func newSQLite(t *testing.T) database {
	return openDatabase(t, sqlite.Open, filepath.Join(t.TempDir(), "test.db")+"?_journal_mode=WAL&_synchronous=OFF")
}

func openDatabase(t *testing.T, open func(dsn string) gorm.Dialector, dsn string) database {
	t.Helper()
	db, err := gorm.Open(open(dsn), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	pool, err := db.DB()
	requireNoError(t, err)
	pool.SetMaxIdleConns(0) // A cached SELECT * would fail after a migration.
	t.Cleanup(func() { _ = pool.Close() })
	requireNoError(t, db.Exec("CREATE TABLE effects (event text)").Error)
	return database{DB: db, dsn: dsn}
}

func (db database) count(t *testing.T, table string) int {
	t.Helper()
	var rows int64
	requireNoError(t, db.Table(table).Count(&rows).Error)
	return int(rows)
}

// snapshot holds every column of every row of a table, read without the library.
type snapshot struct {
	table string
	rows  []map[string]any
}

func (db database) snapshot(t *testing.T, table string) snapshot {
	t.Helper()
	s := snapshot{table: table}
	requireNoError(t, db.Table(table).Order("source, event_id").Find(&s.rows).Error)
	if len(s.rows) == 0 {
		t.Fatalf("%s is empty", table)
	}
	return s
}

// requireUnchanged compares a table with its snapshot. It ignores columns that were added since.
func (db database) requireUnchanged(t *testing.T, before snapshot) {
	t.Helper()
	after := db.snapshot(t, before.table)
	if len(after.rows) != len(before.rows) {
		t.Fatalf("%s has %d rows, want %d", before.table, len(after.rows), len(before.rows))
	}
	for i, row := range before.rows {
		for column, want := range row {
			if got := after.rows[i][column]; !reflect.DeepEqual(got, want) {
				t.Fatalf("%s.%s of %.80q is %.80q, want %.80q", before.table, column, row["event_id"], got, want)
			}
		}
	}
}
