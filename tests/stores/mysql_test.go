package databases_test

import (
	"database/sql"
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// causeDeadlock makes tx the victim of a deadlock. The server chooses the transaction that has written less.
func deadlock(t *testing.T, other, tx *gorm.DB) {
	heavy := other.WithContext(idempotency.WithoutScope(t.Context())).Begin()
	defer heavy.Rollback()
	ok(t, heavy.Create(make([]Order, 100)).Error)
	const lock = "UPDATE stock SET pieces = pieces + 1 WHERE id = ?"
	ok(t, errors.Join(heavy.Exec(lock, 1).Error, tx.Exec(lock, 2).Error))
	done := make(chan error)
	go func() { done <- heavy.Exec(lock, 2).Error }()
	fails(t, tx.Exec(lock, 1).Error, nil, "Deadlock")
	ok(t, <-done)
}

func TestDeadlockFailsTheDelivery(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		db, dsn := k.open(t)
		other := k.connect(t, dsn, idempotency.Config{})
		ok(t, db.Exec("CREATE TABLE stock (id int PRIMARY KEY, pieces int) SELECT 1 AS id, 0 AS pieces UNION SELECT 2, 0").Error)
		for _, call := range calls {
			err := call(db, "e", func(tx *gorm.DB) error {
				deadlock(t, other, tx)
				order("e")(tx)
				order("e")(db)
				return nil
			})
			fails(t, err, nil, "has ended it")
			if !idempotency.Transient(err) {
				t.Errorf("not transient: %v", err)
			}
		}
		fails(t, db.Transaction(func(tx *gorm.DB) error {
			deadlock(t, other, tx)
			return do(tx, "e", order("e"))
		}), nil, "before the call")

		// Statements on a pool that a plugin has wrapped, as gorm.io/sharding does, go directly to the caller's
		// transaction.
		fails(t, db.Transaction(func(tx *gorm.DB) error {
			wrapped := tx.WithContext(t.Context())
			wrapped.Statement.ConnPool = &struct{ gorm.ConnPool }{ConnPool: tx.Statement.ConnPool}
			return do(tx, "e", func(*gorm.DB) error {
				deadlock(t, other, wrapped)
				order("e")(wrapped)
				return nil
			})
		}), nil, "has ended it")
		holds(t, db, 0, 0)
	})
}

func TestStatementsThatCommitAreRefused(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		_, dsn := k.open(t)
		db := k.connect(t, dsn+"&multiStatements=true", idempotency.Config{})
		ok(t, db.Exec("CREATE PROCEDURE commits() COMMIT").Error)
		for _, statement := range []string{
			"CREATE TABLE more (id int)", "# it's time\ntruncate orders", "/*!40000 ALTER TABLE orders DISABLE KEYS */", "LOCK TABLES orders WRITE",
			`DO 'it\'s'; DROP TABLE orders`, "/* /* */ COMMIT", "DO 1--1; COMMIT", "CALL commits()", "SET @@session.autocommit = 0",
			"SET autocommit = 0", "CHECK TABLE orders", "SET `autocommit`=0", "SET @a = 1, @@SESSION.`AutoCommit` := 0",
			"SET /*!autocommit*/ = 0", "SET STATEMENT max_statement_time = 9 FOR TRUNCATE orders", "CREATE OR REPLACE TABLE more (id int)",
		} {
			fails(t, do(db, "e", func(tx *gorm.DB) error {
				order("e")(tx)
				tx.Exec(statement)
				return nil
			}), idempotency.ErrRefused, "inside a handler")
		}
		holds(t, db, 0, 0)
		for _, statement := range []string{
			"CREATE TEMPORARY TABLE scratch (id int); DROP TEMPORARY TABLE scratch", `DO 'it\'s; COMMIT', "\"; COMMIT" # ; COMMIT`, "(SELECT 1)", "SET @role = 1",
			"SET @autocommit = @@autocommit", "/*M! SET STATEMENT max_statement_time = 9 FOR*/ (SELECT 1)",
			"CREATE /*M! OR REPLACE*/ TEMPORARY TABLE scratch (id int)",
		} {
			ok(t, do(db, statement, func(tx *gorm.DB) error { return tx.Exec(statement).Error }))
		}
	})
}

func TestIsolationIsTheHandlers(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		db, _ := k.open(t)
		level := &sql.TxOptions{Isolation: sql.LevelRepeatableRead}
		handler := func(*gorm.DB) error { return db.Transaction(order("e"), level) }
		fails(t, do(db, "e", handler), nil, "WithTxOptions")
		ok(t, do(db, "e", handler, idempotency.WithTxOptions(level)))
	})
}

// The caller's transaction runs at REPEATABLE READ, so it has an old snapshot and takes gap locks.
func TestJoinedCallLeavesOthersAndItsSessionAlone(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		db, dsn := k.open(t)
		other := k.connect(t, dsn+"&innodb_lock_wait_timeout=1", idempotency.Config{Wait: -1})
		ok(t, db.Transaction(func(tx *gorm.DB) error {
			const session = "SELECT CONCAT_WS(' ', LAST_INSERT_ID(), @@innodb_lock_wait_timeout) FROM orders"
			var before, after string
			ok(t, errors.Join(order("own")(tx), tx.Exec("SET innodb_lock_wait_timeout = 7").Error, tx.Raw(session).Scan(&before).Error))
			ok(t, do(tx, "2", func(*gorm.DB) error { return nil }))
			ok(t, errors.Join(do(other, "1", order("1")), calls["joined"](other, "3", order("3"))))
			ok(t, do(tx, "1", order("1")))
			ok(t, tx.Raw(session).Scan(&after).Error)
			if before != after {
				t.Errorf("got session state %s, want %s", after, before)
			}
			_, err := idempotency.DoBatch(tx, "shop", events(5), orders)
			return err
		}))
		holds(t, db, 5, 5)
	})
}

func TestJoinedBatchAndReplayLockNoGaps(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		db, dsn := k.open(t)
		other := k.connect(t, dsn+"&innodb_lock_wait_timeout=1", idempotency.Config{Wait: -1})
		ok(t, do(db, "2", order("2")))
		ok(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Replay(tx, "shop", "8", nil)
			fails(t, err, idempotency.ErrKeyNotFound, "")
			_, err = idempotency.DoBatch(tx, "shop", events(3), orders)
			return errors.Join(err, do(other, "1a", order("1a")), do(other, "9", order("9")))
		}))
	})
}

func TestWrongConnectionsAreRefused(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		for setting, value := range map[string]string{"autocommit": "0", "completion_type": "1", "character_set_connection": "latin1"} {
			db, dsn := k.open(t)
			fails(t, do(k.connect(t, dsn+"&"+setting+"="+value, idempotency.Config{}), "e", order("e")), idempotency.ErrSchema, setting)
			holds(t, db, 0, 0)
		}
	})
}

func TestEventInFlightHindersNoOther(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		for _, joined := range []bool{false, true} {
			db, dsn := k.open(t)
			other := k.connect(t, dsn, idempotency.Config{Wait: -1})
			ok(t, do(db, "3", order("3")))
			finish := hold(t, db, "7")
			_, err := idempotency.Replay(other, "shop", "7", nil)
			fails(t, err, idempotency.ErrInFlight, "")
			sweeper, err := idempotency.NewSweeper(other, idempotency.SweeperConfig{})
			ok(t, err)
			ok(t, do(db, "old", order("old")))
			ok(t, db.Exec("UPDATE idempotency_keys SET expires_at = '2000-01-01' WHERE source = 'shop' AND event_id = 'old'").Error)
			if deleted, err := sweeper.SweepOnce(t.Context()); deleted != 1 {
				t.Errorf("%d keys were swept: %v", deleted, err)
			}
			if joined {
				other = other.Begin()
			}
			results, _ := idempotency.DoBatch(other, "shop", events(100), orders)
			for i, result := range results {
				var wantErr error
				if i == 7 {
					wantErr = idempotency.ErrInFlight
				}
				wantReplayed := i == 3
				if !errors.Is(result.Err, wantErr) || result.Replayed != wantReplayed {
					t.Fatalf("event %d: got %+v, want error %v and Replayed = %t", i, result, wantErr, wantReplayed)
				}
			}
			if joined {
				ok(t, other.Commit().Error)
			}
			finish()
			holds(t, db, 100, 101)
		}
	})
}

func TestWrongTablesOnMySQL(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		for change, words := range map[string]string{
			"MODIFY event_id varbinary(200), ENGINE=MyISAM":            "its engine is MyISAM",
			"MODIFY event_id varchar(200) COLLATE utf8mb4_general_ci":  "event_id is varchar(200)",
			"MODIFY response_raw blob":                                 "want longblob",
			"DROP PRIMARY KEY":                                         "needs the primary key",
			"DROP PRIMARY KEY, ADD PRIMARY KEY (source, event_id(20))": "needs the primary key",
			"ADD UNIQUE (event_id)":                                    "no other unique index",
			"DROP expires_at":                                          "run the migrations",
		} {
			db, _ := k.open(t)
			ok(t, db.Exec("ALTER TABLE idempotency_keys "+change).Error)
			refuses(t, db, words)
		}
	})
}

func TestServersWithOtherSettings(t *testing.T) {
	each(t, onMySQL, func(t *testing.T, k kind) {
		server, err := mysqlserver.Start("--innodb-rollback-on-timeout", "--innodb-flush-method=nosync")
		ok(t, err)
		t.Cleanup(func() { ok(t, server.Stop()) })
		k.dsn = func(t testing.TB) string {
			dsn, err := server.Create()
			ok(t, err)
			return dsn
		}
		db, dsn := k.open(t)

		// On this server, a lock timeout on an in-flight key can roll back the waiting transaction.
		finish := hold(t, db, "7")
		idempotency.DoBatch(db, "shop", events(10), func(*gorm.DB, []idempotency.Event) error { return errUndo }, idempotency.WithWait(0))
		holds(t, db, 0, 0)
		fails(t, calls["joined"](db, "7", order("7")), nil, "")
		finish()
		_, err = idempotency.DoBatch(db, "shop", events(10), orders)
		ok(t, err)
		holds(t, db, 10, 10)

		// The server becomes a replica in the middle of a delivery.
		ok(t, errors.Join(db.Exec("CREATE USER shop@localhost").Error, db.Exec("GRANT SELECT, INSERT, UPDATE, DELETE ON *.* TO shop@localhost").Error))
		shop := k.connect(t, strings.Replace(dsn, "root", "shop", 1), idempotency.Config{})
		fails(t, do(shop, "e", func(tx *gorm.DB) error {
			return errors.Join(order("e")(tx), db.WithContext(idempotency.WithoutScope(t.Context())).Exec("SET GLOBAL read_only = 1").Error)
		}), nil, "connect to the primary")
		fails(t, do(shop, "e", order("e")), nil, "connect to the primary")
		holds(t, db, 10, 10)
	})
}
