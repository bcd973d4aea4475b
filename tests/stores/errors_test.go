package stores_test

import (
	"errors"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	mysqldriver "github.com/go-sql-driver/mysql"
	gormmysql "gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mysql"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlite"
)

func TestLostMySQLConnectionIsTransient(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		var processList string
		requireNoError(t, db.Raw(mysql.ProcessListQuery).Scan(&processList).Error)
		tx := db.Begin()
		defer tx.Rollback()
		id := connectionID(t, tx)
		requireNoError(t, tx.Exec("SET wait_timeout = 1").Error)
		for open := 1; open > 0; time.Sleep(50 * time.Millisecond) {
			requireNoError(t, db.Raw("SELECT COUNT(*) FROM "+processList+" WHERE ID = ?", id).Scan(&open).Error)
		}
		_, unreachable := gorm.Open(gormmysql.Open("root@unix("+t.TempDir()+"/none)/shop"), &gorm.Config{Logger: logger.Discard})
		idleOverTCP := &mysqldriver.MySQLError{Number: 4031} // On a Unix socket, the write fails first.
		for _, err := range []error{createOrder("e")(tx), createOrder("e")(tx), unreachable, idleOverTCP} {
			if !(mysql.Dialect{}).IsTransient(err) {
				t.Errorf("IsTransient(%v): got false, want true", err)
			}
		}
	})
}

func TestSQLiteErrorsAreClassifiedByCode(t *testing.T) {
	forEachBackend(t, sqliteFileBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		dialect := sqlite.Dialect{}
		misleading := db.Exec(`DELETE FROM "interrupted: database is locked"`).Error
		if !dialect.IsFromServer(misleading) || dialect.IsInterrupted(misleading) || dialect.IsLockTimeout(misleading) {
			t.Errorf("got a classification by text for %v, want an ordinary server error", misleading)
		}

		tx := db.Begin()
		assertCounts(t, tx, 0, 0)
		requireNoError(t, createOrder("e")(db))
		staleSnapshot := createOrder("e")(tx) // This error has an extended code.
		if !dialect.IsTransient(staleSnapshot) {
			t.Errorf("IsTransient(%v): got false, want true", staleSnapshot)
		}
		requireNoError(t, tx.Rollback().Error)

		full := db.Exec("PRAGMA max_page_count = 1; INSERT INTO orders (event) VALUES (zeroblob(100000))").Error
		if !dialect.IsInterrupted(full) || dialect.IsTransient(full) {
			t.Errorf("got %v, want an interruption that is not transient", full)
		}
	})
}

func TestOwnStatementsOnUnknownDriversAreClassifiedByText(t *testing.T) {
	t.Parallel()
	table := store.Table{Name: store.DefaultTable}
	for keys, cause := range map[store.Store]error{
		mysql.New(table):  errors.New("Error 1205 (HY000): Lock wait timeout exceeded"),
		sqlite.New(table): errors.New("database is locked"),
	} {
		pool, mock, err := sqlmock.New()
		requireNoError(t, err)
		t.Cleanup(func() { pool.Close() })
		mock.ExpectQuery("SELECT").WillReturnError(cause)
		_, err = keys.Get(t.Context(), store.Executor{Conn: pool, Logger: logger.Discard}, store.Key{})
		if !errors.Is(err, cause) || !idempotency.Transient(err) {
			t.Errorf("got %v, want a transient error that wraps %v", err, cause)
		}
	}
}
