package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
)

// mysqlBackend is the backend for MySQL and MariaDB.
type mysqlBackend struct{ baseBackend }

func newMySQLBackend(t *target) (backend, error) {
	if t.partitions != 0 {
		return nil, errPartitionsUnsupported
	}
	base := baseBackend{
		target:        t,
		store:         mysql.New(t.table),
		autoIncrement: "AUTO_INCREMENT",
		insertIgnore:  "INSERT IGNORE",
		unixTimestamp: "UNIX_TIMESTAMP(tstamp)",
		keyIndexes:    mysql.KeyIndexes(t.table),
	}
	return mysqlBackend{baseBackend: base}, nil
}

func (mysqlBackend) sourceDir() string    { return "mysql" }
func (mysqlBackend) markerSuffix() string { return " on mysql" }

// lockSQL is empty, because the server serializes the statements itself.
func (mysqlBackend) lockSQL() string { return "" }

func (mysqlBackend) isPermissionDenied(err error) bool {
	return strings.Contains(fmt.Sprint(err), "Error 1142") // ER_TABLEACCESS_DENIED_ERROR
}

func (mysqlBackend) isTimeout(err error) bool {
	return mysql.Dialect{}.IsLockTimeout(err) || strings.Contains(err.Error(), "Error 1969") // MariaDB's ER_STATEMENT_TIMEOUT
}

// restoreLockWait undoes the shorter lock wait of a migration that has failed. The variable is NULL if the migration's file
// has not started or has finished, and the server can take NULL for the shortest wait.
const restoreLockWait = "SET SESSION lock_wait_timeout = " +
	"CAST(COALESCE(@idempotency_lock_wait, @@SESSION.lock_wait_timeout) AS UNSIGNED), @idempotency_lock_wait = NULL"

// applyWithTimeout repeats the migration for about 15 seconds if it gives up on an open transaction, or a concurrent run
// is first. Concurrent runs wait side by side.
func (b mysqlBackend) applyWithTimeout(ctx context.Context, db *sql.DB, m migration) error {
	const (
		attempts = 6
		pause    = 2 * time.Second // Deliveries catch up meanwhile.
	)
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	release, err := b.leaseGroup(ctx, conn, m)
	if err != nil {
		return err
	}
	defer release()
	for attempt := 1; ; attempt++ {
		err := b.applyOnConn(ctx, conn, m, restoreLockWait)
		if err == nil || !isMySQLAlterConflict(err) || attempt == attempts {
			return err
		}
		if !b.isTimeout(err) {
			continue // Nothing is blocked, and a pause could use up the deadline.
		}
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return err
		}
	}
}

func (mysqlBackend) dialectGuard() string {
	return "DO " + wrongDialectLiteral("MySQL") + ";\n"
}

func (b mysqlBackend) catalog() store.Catalog { return mysql.Catalog(b.table) }

// failIf needs a message of at most 200 characters, without a comma. MySQL would truncate any other.
func (mysqlBackend) failIf(query, message string) string {
	return "-- MySQL has no conditional SIGNAL outside stored programs, so an invalid sql_mode carries the message.\n" +
		"SET SESSION sql_mode = IF((" + query + "),\n  " + store.QuoteLiteral(message) + ",\n  @@SESSION.sql_mode);\n"
}

// isMySQLConflict reports whether MySQL or MariaDB rolled a transaction back in favour of a concurrent one.
func isMySQLConflict(err error) bool { return mysql.Dialect{}.IsConflict(err) }

// isInterruptedByGalera reports whether a statement gave way to another run's ALTER TABLE. On other servers, this error
// means that an operator has killed the statement, which must not be repeated.
func isInterruptedByGalera(ctx context.Context, db *sql.DB, err error) bool {
	if !strings.Contains(fmt.Sprint(err), "Error 1317") { // ER_QUERY_INTERRUPTED
		return false
	}
	var isGalera bool
	_ = db.QueryRowContext(ctx, "SELECT @@wsrep_on + 0").Scan(&isGalera) // MySQL lacks the variable.
	return isGalera
}

// isMySQLAlterConflict reports whether an ALTER TABLE gave up on a lock, or another session made the same change first.
func isMySQLAlterConflict(err error) bool {
	const (
		erDuplicateColumn = "Error 1060"
		erDuplicateIndex  = "Error 1061"
	)
	text := err.Error()
	return mysql.Dialect{}.IsLockTimeout(err) || strings.Contains(text, erDuplicateColumn) || strings.Contains(text, erDuplicateIndex)
}

// checkMySQLSession and mysqlWhereTable serve the files that may not import a store.
func checkMySQLSession(ctx context.Context, db *sql.DB) error { return mysql.CheckSession(ctx, db, "") }

func mysqlWhereTable(table store.Table) string { return mysql.WhereTable(table) }
