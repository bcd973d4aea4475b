package stores_test

import (
	"database/sql"
	"errors"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// silentCalls run a handler that does not respond.
var silentCalls = map[string]func(db *gorm.DB, handler func(*gorm.DB) error) error{
	"Do": func(db *gorm.DB, handler func(*gorm.DB) error) error { return do(db, "e", handler) },
	"DoBatch": func(db *gorm.DB, handler func(*gorm.DB) error) error {
		_, err := idempotency.DoBatch(db, "shop", newEvents(2), func(tx *gorm.DB, _ []idempotency.Event) error {
			return handler(tx)
		})
		return err
	},
}

func TestHandlerWithoutResponseCannotCommitWithoutItsKey(t *testing.T) {
	type scenario struct {
		// mysql and sqlite prepare the database. The scenario does not apply to a database that has no statement.
		mysql, sqlite string
		// statement is sent directly on the handler's connection.
		statement string
	}
	const deleteOnOrder = "CREATE TRIGGER cleanup AFTER INSERT ON orders FOR EACH ROW BEGIN DELETE FROM idempotency_keys; END"
	scenarios := map[string]scenario{
		"statement": {mysql: "SELECT 1", sqlite: "SELECT 1", statement: "DELETE FROM idempotency_keys"},
		"uppercase": {sqlite: "SELECT 1", statement: "UPDATE IDEMPOTENCY_KEYS SET source = 'other'"},
		"trigger":   {mysql: deleteOnOrder, sqlite: deleteOnOrder, statement: "INSERT INTO orders (event) VALUES ('')"},
		"view":      {mysql: "CREATE VIEW seen AS SELECT * FROM idempotency_keys", statement: "DELETE FROM seen"},
		"function": {
			mysql:     "CREATE FUNCTION cleanup() RETURNS INT DETERMINISTIC BEGIN DELETE FROM idempotency_keys; RETURN 1; END",
			statement: "SELECT cleanup()",
		},
	}
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		for name, scenario := range scenarios {
			setUp := scenario.sqlite
			if b.name == "mysql" {
				setUp = scenario.mysql
			}
			if setUp == "" {
				continue
			}
			t.Run(name, func(t *testing.T) {
				db, _ := b.open(t)
				requireNoError(t, db.Exec(setUp).Error)
				for _, call := range silentCalls {
					err := call(db, func(tx *gorm.DB) error {
						_, err := tx.Statement.ConnPool.ExecContext(tx.Statement.Context, scenario.statement)
						return errors.Join(err, createOrder("e")(tx))
					})
					assertError(t, err, nil, "deleted or completed the claimed key")
					assertCounts(t, db, 0, 0)
				}
			})
		}
	})
}

// The pool has served a call before the trigger exists.
func TestTriggerAddedLaterCannotDeleteTheKey(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, do(db, "first", orderAndRespond("")))
		requireNoError(t, db.Exec("CREATE TRIGGER cleanup AFTER INSERT ON orders FOR EACH ROW BEGIN DELETE FROM idempotency_keys; END").Error)
		for _, handler := range []func(*gorm.DB) error{createOrder(""), orderAndRespond("")} {
			assertError(t, do(db, "e", handler), nil, "deleted or completed the claimed key")
			assertCounts(t, db, 1, 1)
		}
	})
}

// Some readers at READ UNCOMMITTED take a completed key for a committed one.
func TestKeysOfBatchAreIncompleteDuringItsHandler(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		var incomplete int
		_, err := idempotency.DoBatch(db, "shop", newEvents(3), func(tx *gorm.DB, _ []idempotency.Event) error {
			return tx.Raw("SELECT COUNT(*) FROM idempotency_keys WHERE completed_at IS NULL").Scan(&incomplete).Error
		})
		requireNoError(t, err)
		if incomplete != 3 {
			t.Errorf("got %d incomplete keys, want 3", incomplete)
		}
	})
}

func TestBatchCannotCommitWithoutOneOfItsKeys(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		events := newEvents(3)
		results, _ := idempotency.DoBatch(db, "shop", events, func(tx *gorm.DB, _ []idempotency.Event) error {
			_, err := tx.Statement.ConnPool.ExecContext(tx.Statement.Context, "DELETE FROM idempotency_keys WHERE event_id = ?", events[2].ID)
			return err
		})
		requireNoError(t, errors.Join(results[0].Err, results[1].Err))
		assertError(t, results[2].Err, nil, "deleted or completed the claimed key")
	})
}

func TestTriggerOnKeyTableSeesCompletion(t *testing.T) {
	forEachBackend(t, mysqlAndSQLite, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		requireNoError(t, db.Exec(`CREATE TRIGGER audit AFTER UPDATE ON idempotency_keys FOR EACH ROW
			BEGIN INSERT INTO orders (event) VALUES (NEW.event_id); END`).Error)
		requireNoError(t, do(db, "e", noEffect))
		assertCounts(t, db, 1, 1)
		_, err := idempotency.DoBatch(db, "shop", newEvents(3), func(*gorm.DB, []idempotency.Event) error { return nil })
		requireNoError(t, err)
		assertCounts(t, db, 4, 4)
	})
}

// The holder is a caller's transaction, whose key is already complete. An incomplete key is in flight in any case.
func TestKeyInFlightIsNotReplayedInDirtyTransaction(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		other, dsn := b.open(t)
		holder := other.Begin()
		defer holder.Rollback()
		requireNoError(t, do(holder, "e", createOrder("e")))
		tx := b.oneSession(t, dsn).Begin(&sql.TxOptions{Isolation: sql.LevelReadUncommitted})
		defer tx.Rollback()
		_, err := idempotency.Replay(tx, "shop", "e", nil)
		assertError(t, err, idempotency.ErrInFlight, "")
	})
}
