package stores_test

import (
	"database/sql"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/conformance"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestConformance(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		cells := map[string]conformance.Cell{
			"PrepareStmt":     {Gorm: gorm.Config{PrepareStmt: true, SkipDefaultTransaction: true, TranslateError: true}},
			"one connection":  {Conns: 1},
			"another table":   {Config: idempotency.Config{Table: "Keys"}},
			"repeatable read": {Options: []idempotency.Option{idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelRepeatableRead})}, Sequential: true},
		}
		for _, handle := range conformance.Handles {
			// At REPEATABLE READ on MySQL, the long transactions of the cases would wait for each other's gap locks.
			cells[handle.Name] = conformance.Cell{Handle: handle, Sequential: handle.Joined}
		}
		if b.name == "mysql" {
			for _, parameters := range []string{
				"interpolateParams=true&clientFoundRows=true&multiStatements=true", "charset=latin1", "charset=utf8",
				"sql_mode='ANSI,NO_BACKSLASH_ESCAPES,ONLY_FULL_GROUP_BY,TRADITIONAL'&time_zone='-08:00'&sql_safe_updates=1",
			} {
				cells[parameters] = conformance.Cell{Setup: func(_ *testing.T, dsn string) string { return dsn + "&" + parameters }}
			}
		}
		for name, cell := range cells {
			t.Run(name, func(t *testing.T) {
				cell.Dialector = b.dialector
				cell.DSN = b.dsn
				if b.name != "mysql" {
					cell.Sequential = true
					cell.After = func(t testing.TB, db *gorm.DB, _ string) {
						requireNoError(t, db.Exec("PRAGMA foreign_keys = on").Error)
					}
				}
				cell.Config.Isolation = testdb.Configure(t, cell.Config).Isolation
				conformance.Run(t, cell)
			})
		}
	})
}

func TestHandlerBehavesAsInTransaction(t *testing.T) {
	forEachBackend(t, allDatabases, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		conformance.CompareWithTransaction(t, db, b.dialector(dsn))
	})
}
