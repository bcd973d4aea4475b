package tests

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/gorm"
	"modernc.org/sqlite"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Statements that have the same result on every database.
const (
	invalidQuery  = "SELECT missing_column FROM orders"
	invalidInsert = "INSERT INTO orders (event) VALUES (NULL)"

	// duplicateInsert fails in a way that a handler may ignore.
	duplicateInsert = "INSERT INTO orders (id, event) VALUES (-1, 'duplicate'), (-1, 'duplicate')"

	// largeQuery returns more rows than a driver buffers.
	largeQuery = `WITH RECURSIVE series (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM series WHERE n < 320)
		SELECT a.n FROM series AS a, series AS b`
)

// perDatabase is a fixture or an expectation that differs between databases.
type perDatabase[T any] struct{ postgres, mysql, sqlite T }

// of returns the value for the test's database.
func (p perDatabase[T]) of(t testing.TB) T {
	return map[string]T{"postgres": p.postgres, "mysql": p.mysql, "sqlite": p.sqlite}[testdb.Of(t).Name]
}

// rawOrderInsert inserts an order through database/sql, which does not translate placeholders.
var rawOrderInsert = perDatabase[string]{
	postgres: "INSERT INTO orders (event) VALUES ($1)",
	mysql:    "INSERT INTO orders (event) VALUES (?)",
	sqlite:   "INSERT INTO orders (event) VALUES (?)",
}

// withShortBusyTimeout makes SQLite's driver stop waiting for the write lock quickly. That wait ignores contexts and
// WithWait. DSNs of other databases are returned unchanged.
func withShortBusyTimeout(dsn string) string {
	return strings.Replace(dsn, "busy_timeout(20000)", "busy_timeout(10)", 1)
}

// isHeldElsewhere reports whether err is what a duplicate gets while another process holds its key. SQLite does not
// reveal which key its writer holds, so it returns a transient error instead of ErrInFlight.
func isHeldElsewhere(t testing.TB, err error) bool {
	if testdb.Of(t).Has(testdb.RowLocks) {
		return errors.Is(err, idempotency.ErrInFlight)
	}
	const sqliteBusy = "5"
	return driverErrorCode(err) == sqliteBusy && idempotency.Transient(err)
}

func requireHeldElsewhere(t testing.TB, err error) {
	t.Helper()
	if !isHeldElsewhere(t, err) {
		t.Fatalf("got error %v, want the error for a key that another process holds", err)
	}
}

// driverErrorCode returns the SQLSTATE (PostgreSQL) or error number (MySQL, SQLite) in err's chain, or "".
func driverErrorCode(err error) string {
	var postgresErr *pgconn.PgError
	var mysqlErr *mysqldriver.MySQLError
	var sqliteErr *sqlite.Error
	switch {
	case errors.As(err, &postgresErr):
		return postgresErr.Code
	case errors.As(err, &mysqlErr):
		return fmt.Sprint(mysqlErr.Number)
	case errors.As(err, &sqliteErr):
		return fmt.Sprint(sqliteErr.Code())
	}
	return ""
}

func requireDriverErrorCode(t testing.TB, err error, want string) {
	t.Helper()
	if got := driverErrorCode(err); got != want {
		t.Fatalf("got error %v with code %q, want %q", err, got, want)
	}
}

// sqliteTriggerError is the only error code that a SQLite trigger can raise.
const sqliteTriggerError = "1811"

// raiseStatement returns a trigger statement that fails with a driverErrorCode.
func raiseStatement(t testing.TB, code string) string {
	return perDatabase[string]{
		postgres: "RAISE 'raised' USING ERRCODE = '" + code + "'",
		mysql:    "SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = " + code,
		sqlite:   "SELECT RAISE(ABORT, 'raised')",
	}.of(t)
}

// createRowTrigger runs statement before each row of an event, such as "INSERT ON orders", until drop is called.
func createRowTrigger(t testing.TB, db *gorm.DB, event, statement string) (drop func()) {
	t.Helper()
	create := "CREATE TRIGGER injected BEFORE " + event + " FOR EACH ROW "
	if testdb.Of(t).Has(testdb.PostgreSQL) {
		mustExec(t, db, "CREATE FUNCTION injected() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN "+statement+"; RETURN NEW; END $$")
		mustExec(t, db, create+"EXECUTE FUNCTION injected()")
		return func() { mustExec(t, db, "DROP FUNCTION injected CASCADE") }
	}
	mustExec(t, db, create+"BEGIN "+statement+"; END")
	return func() { mustExec(t, db, "DROP TRIGGER injected") }
}

// databaseClock reads the clock that timestamps keys. SQLite uses the clock of the process.
func databaseClock(t testing.TB, db *gorm.DB) time.Time {
	t.Helper()
	if !testdb.Of(t).Has(testdb.Server) {
		return time.Now().Truncate(time.Microsecond)
	}
	query := perDatabase[string]{postgres: "SELECT clock_timestamp()", mysql: "SELECT UTC_TIMESTAMP(6)"}
	return queryValue[time.Time](t, db, query.of(t))
}
