package stores_test

import (
	"errors"
	"regexp"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	purego "github.com/libtnb/sqlite"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// mockDialect is a dialector on go-sqlmock.
type mockDialect struct {
	name      string
	dialector func(conn gorm.ConnPool) gorm.Dialector
	// version is the result of the dialector's version query, or empty if it sends none.
	version string
	// insert is the SQL that the dialector generates for createOrder.
	insert string
	// conflict is an error that proves that COMMIT failed.
	conflict error
	// violation is an error with which the database rejects a statement.
	violation error
}

const (
	plainInsert     = "INSERT INTO `orders` (`event`) VALUES (?)"
	returningInsert = plainInsert + " RETURNING `id`"
)

var (
	errMySQLDeadlock = &mysqldriver.MySQLError{Number: 1213, Message: "Deadlock found when trying to get lock"}
	errMySQLNull     = &mysqldriver.MySQLError{Number: 1048, Message: "Column 'event' cannot be null"}
	errSQLiteLocked  = errors.New("database is locked")
	errSQLiteNull    = errors.New("NOT NULL constraint failed: orders.event")
)

var mockDialects = []mockDialect{
	{
		name:      "postgres",
		dialector: func(conn gorm.ConnPool) gorm.Dialector { return postgres.New(postgres.Config{Conn: conn}) },
		insert:    `INSERT INTO "orders" ("event") VALUES ($1) RETURNING "id"`,
		conflict:  &pgconn.PgError{Code: "40001"},
		violation: &pgconn.PgError{Code: "23502"},
	},
	{
		name:      "mysql",
		dialector: func(conn gorm.ConnPool) gorm.Dialector { return mysql.New(mysql.Config{Conn: conn}) },
		version:   "8.4.0",
		insert:    plainInsert,
		conflict:  errMySQLDeadlock,
		violation: errMySQLNull,
	},
	{
		name: "mysql without version query",
		dialector: func(conn gorm.ConnPool) gorm.Dialector {
			return mysql.New(mysql.Config{Conn: conn, SkipInitializeWithVersion: true})
		},
		insert:    plainInsert,
		conflict:  errMySQLDeadlock,
		violation: errMySQLNull,
	},
	{
		name: "mariadb",
		dialector: func(conn gorm.ConnPool) gorm.Dialector {
			return mysql.New(mysql.Config{Conn: conn, ServerVersion: "11.4.0-MariaDB"})
		},
		version:   "11.4.0-MariaDB",
		insert:    returningInsert,
		conflict:  errMySQLDeadlock,
		violation: errMySQLNull,
	},
	{
		name:      "sqlite",
		dialector: func(conn gorm.ConnPool) gorm.Dialector { return sqlite.New(sqlite.Config{Conn: conn}) },
		version:   "3.45.0",
		insert:    returningInsert,
		conflict:  errSQLiteLocked,
		violation: errSQLiteNull,
	},
	{
		name:      "sqlite without cgo",
		dialector: func(conn gorm.ConnPool) gorm.Dialector { return purego.New(purego.Config{Conn: conn}) },
		version:   "3.45.0",
		insert:    returningInsert,
		conflict:  errSQLiteLocked,
		violation: errSQLiteNull,
	},
}

func eachMock(t *testing.T, run func(t *testing.T, d mockDialect)) {
	t.Parallel()
	for _, d := range mockDialects {
		t.Run(d.name, func(t *testing.T) {
			t.Parallel()
			run(t, d)
		})
	}
}

// open opens a handle without the plugin on the test's own mock.
func (d mockDialect) open(t *testing.T, matcher sqlmock.QueryMatcher) (*gorm.DB, sqlmock.Sqlmock) {
	t.Helper()
	pool, mock, err := sqlmock.New(sqlmock.QueryMatcherOption(matcher))
	requireNoError(t, err)
	t.Cleanup(func() { pool.Close() })
	dialector := d.dialector(pool)
	if d.version != "" {
		query := map[string]string{"mysql": "SELECT VERSION()", "sqlite": "select sqlite_version()"}[dialector.Name()]
		mock.ExpectQuery(query).WillReturnRows(sqlmock.NewRows([]string{"version"}).AddRow(d.version))
	}
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	return db, mock
}

// expectOrder expects the exact INSERT of createOrder.
func (d mockDialect) expectOrder(mock sqlmock.Sqlmock, event string) {
	pattern := "^" + regexp.QuoteMeta(d.insert) + "$"
	if d.insert == plainInsert {
		mock.ExpectExec(pattern).WithArgs(event).WillReturnResult(sqlmock.NewResult(1, 1))
		return
	}
	mock.ExpectQuery(pattern).WithArgs(event).WillReturnRows(sqlmock.NewRows([]string{"id"}).AddRow(1))
}
