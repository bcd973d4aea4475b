package gormtest

import (
	"database/sql"
	"errors"
	"reflect"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// Mock is a go-sqlmock mock. It accepts the test's own expectations and those of [Expect].
type Mock struct {
	sqlmock.Sqlmock

	mismatches   *mismatches
	transactions *openTransactions
}

// conciseMock is the Sqlmock that a Mock embeds.
type conciseMock struct {
	sqlmock.Sqlmock

	mismatches   *mismatches
	transactions *openTransactions
}

// ExpectationsWereMet returns an error if a statement was unexpected, or an expectation is unmet. Its one line says
// what the mock received, and what it wanted.
func (m conciseMock) ExpectationsWereMet() error {
	m.transactions.awaitRollbacks()
	if mismatch := m.mismatches.first(); mismatch != nil {
		return mismatch
	}
	return nil
}

// NewMock returns a handle on a mock with the PostgreSQL dialector, for a unit test that needs no database. The plugin
// is registered, and calls do not wait for a key that is in flight. Expectations are matched in order. A statement that
// nothing expects fails the test, whatever the code does with its error. So does an expectation that is unmet when the test
// ends. One line says what the mock received, and what it wanted.
//
// In that line, "the completion" is the statement that stores the response. If the mock got the completion but wants
// COMMIT, add [ExpectedHandler.Responds].
//
// The mock accepts savepoints without an expectation, and the plugin's checks of the connection and its settings. A store
// that joins the handler's transaction therefore needs only its own statements, without BEGIN and COMMIT. The mock does
// not check that such a store commits, unless you expect its savepoint: mock.ExpectExec("SAVEPOINT"). A catch-all
// pattern such as ".*" matches that savepoint too.
//
// If a transaction's context ends, as with WillDelayFor and a deadline, the mock waits for database/sql to roll it back.
//
// For MySQL or SQLite, use [NewMockWith]. If your application has its own settings, or calls db.Use itself, open its
// handle on the *sql.DB of the returned one, as in the example.
func NewMock(t testing.TB) (*gorm.DB, *Mock) {
	t.Helper()
	return NewMockWith(t, func(conn gorm.ConnPool) gorm.Dialector {
		return postgres.New(postgres.Config{Conn: conn})
	})
}

// NewMockWith is [NewMock] with your application's dialector, which must use conn:
//
//	gormDB, mock := gormtest.NewMockWith(t, func(conn gorm.ConnPool) gorm.Dialector {
//		return mysql.New(mysql.Config{Conn: conn})
//	})
//
// If the dialector queries the server's version, the mock reports MySQL 8.4 or SQLite 3.45. For MariaDB, set
// mysql.Config.ServerVersion to a version such as "11.4.0-MariaDB". Except on MySQL, an INSERT with a generated ID has
// a RETURNING clause: expect it with ExpectQuery instead of ExpectExec.
func NewMockWith(t testing.TB, dialector func(conn gorm.ConnPool) gorm.Dialector) (*gorm.DB, *Mock) {
	t.Helper()
	pool, mock, err := newMockPool()
	if err != nil {
		t.Fatalf("gormtest: create a mock: %v", err)
	}
	t.Cleanup(func() {
		mockedPlugins.Delete(unwrapMock(mock))
		_ = pool.Close() // It returns an error, because the mock does not expect it.
	})
	db, err := openMocked(t, pool, unwrapMock(mock), dialector(pool))
	if err != nil {
		t.Fatalf("gormtest: open the mock: %v", err)
	}
	db.Logger = mismatchFilter{Interface: db.Logger}
	t.Cleanup(func() {
		t.Helper()
		mock.transactions.awaitRollbacks()
		mock.mismatches.report(t)
	})
	return db, mock
}

var errNotMocked = errors.New("the dialector does not use the mock: set Conn in its Config to the function's argument")

// openMocked opens a handle with the plugin, and leaves no expectation pending.
func openMocked(t testing.TB, pool *sql.DB, mock sqlmock.Sqlmock, dialector gorm.Dialector) (*gorm.DB, error) {
	t.Helper()
	conn := fieldOf(reflect.ValueOf(dialector), "Conn")
	wouldConnect := conn.IsValid() && conn.IsZero()
	if dialector == nil || wouldConnect {
		return nil, errNotMocked
	}
	mock.ExpectQuery(`(?i)version\(\)`).WillReturnRows(sqlmock.NewRows([]string{"version"}).AddRow(serverVersion(dialector)))
	db, err := gorm.Open(dialector, &gorm.Config{Logger: newLogger(t)})
	if err != nil {
		return nil, err
	}
	skippedVersion := mock.ExpectationsWereMet() != nil
	if skippedVersion { // go-sqlmock has no optional expectations.
		if err := pool.QueryRow("SELECT version()").Scan(new(string)); err != nil {
			return nil, err
		}
	}
	return db, db.Use(idempotency.New(idempotency.Config{Wait: -time.Second}))
}

// serverVersion returns the version that the mock reports to a dialector, which chooses its SQL accordingly.
func serverVersion(dialector gorm.Dialector) string {
	configured := fieldOf(reflect.ValueOf(dialector), "ServerVersion")
	switch {
	case configured.Kind() == reflect.String && !configured.IsZero():
		return configured.String()
	case dialector.Name() == "sqlite":
		return "3.45.0"
	}
	return "8.4.0"
}
