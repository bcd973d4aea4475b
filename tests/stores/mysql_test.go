package stores_test

import (
	"database/sql"
	"errors"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

// causeDeadlock makes tx the victim of a deadlock. The server chooses the transaction that has written less.
func causeDeadlock(t *testing.T, other, tx *gorm.DB) {
	heavy := other.WithContext(idempotency.WithoutScope(t.Context())).Begin()
	defer heavy.Rollback()
	requireNoError(t, heavy.Create(make([]Order, 100)).Error)
	const lock = "UPDATE stock SET pieces = pieces + 1 WHERE id = ?"
	requireNoError(t, errors.Join(heavy.Exec(lock, 1).Error, tx.Exec(lock, 2).Error))
	done := make(chan error)
	go func() { done <- heavy.Exec(lock, 2).Error }()
	assertError(t, tx.Exec(lock, 1).Error, nil, "Deadlock")
	requireNoError(t, <-done)
}

func TestDeadlockFailsTheDelivery(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		other := b.connect(t, dsn, idempotency.Config{})
		requireNoError(t, db.Exec("CREATE TABLE stock (id int PRIMARY KEY, pieces int) SELECT 1 AS id, 0 AS pieces UNION SELECT 2, 0").Error)
		for _, call := range callModes {
			err := call(db, "e", func(tx *gorm.DB) error {
				causeDeadlock(t, other, tx)
				createOrder("e")(tx)
				createOrder("e")(db)
				return nil
			})
			assertError(t, err, nil, "the database rolled it back")
			if !idempotency.Transient(err) {
				t.Errorf("not transient: %v", err)
			}
		}
		assertError(t, db.Transaction(func(tx *gorm.DB) error {
			causeDeadlock(t, other, tx)
			return do(tx, "e", createOrder("e"))
		}), nil, "before this call")

		// Statements on a pool that a plugin has wrapped, as gorm.io/sharding does, go directly to the caller's
		// transaction.
		assertError(t, db.Transaction(func(tx *gorm.DB) error {
			wrapped := tx.WithContext(t.Context())
			wrapped.Statement.ConnPool = &struct{ gorm.ConnPool }{ConnPool: tx.Statement.ConnPool}
			return do(tx, "e", func(*gorm.DB) error {
				causeDeadlock(t, other, wrapped)
				createOrder("e")(wrapped)
				return nil
			})
		}), nil, "the database rolled it back")
		assertCounts(t, db, 0, 0)
	})
}

func TestStatementsThatCommitAreRejected(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		_, dsn := b.open(t)
		db := b.connect(t, dsn+"&multiStatements=true", idempotency.Config{})
		requireNoError(t, db.Exec("CREATE PROCEDURE commits() COMMIT").Error)
		for _, statement := range []string{
			"CREATE TABLE more (id int)", "# it's time\ntruncate orders", "/*!40000 ALTER TABLE orders DISABLE KEYS */", "LOCK TABLES orders WRITE",
			`DO 'it\'s'; DROP TABLE orders`, "/* /* */ COMMIT", "DO 1--1; COMMIT", "CALL commits()", "SET @@session.autocommit = 0",
			"SET autocommit = 0", "CHECK TABLE orders", "SET `autocommit`=0", "SET @a = 1, @@SESSION.`AutoCommit` := 0",
			"SET /*!autocommit*/ = 0", "SET STATEMENT max_statement_time = 9 FOR TRUNCATE orders", "CREATE OR REPLACE TABLE more (id int)",
			"CREATE TEMPORARY SEQUENCE numbers", "create or replace temporary /*M! sequence*/ numbers",
		} {
			assertError(t, do(db, "e", func(tx *gorm.DB) error {
				createOrder("e")(tx)
				tx.Exec(statement)
				return nil
			}), idempotency.ErrRefused, "inside a handler")
		}
		assertCounts(t, db, 0, 0)
		for _, statement := range []string{
			"CREATE TEMPORARY TABLE scratch (id int); DROP TEMPORARY TABLE scratch", `DO 'it\'s; COMMIT', "\"; COMMIT" # ; COMMIT`, "(SELECT 1)", "SET @role = 1",
			"SET @autocommit = @@autocommit", "/*M! SET STATEMENT max_statement_time = 9 FOR*/ (SELECT 1)",
			"CREATE /*M! OR REPLACE*/ TEMPORARY TABLE scratch (id int)",
		} {
			requireNoError(t, do(db, statement, func(tx *gorm.DB) error { return tx.Exec(statement).Error }))
		}
	})
}

func TestNestedIsolationMustMatchTheHandler(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, _ := b.open(t)
		level := &sql.TxOptions{Isolation: sql.LevelRepeatableRead}
		handler := func(*gorm.DB) error { return db.Transaction(createOrder("e"), level) }
		assertError(t, do(db, "e", handler), nil, "WithTxOptions")
		requireNoError(t, do(db, "e", handler, idempotency.WithTxOptions(level)))
	})
}

// The caller's transaction runs at REPEATABLE READ, so it has an old snapshot and takes gap locks.
func TestJoinedCallKeepsItsSessionAndBlocksNoOtherKey(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		other := b.connect(t, dsn+"&innodb_lock_wait_timeout=1", idempotency.Config{Wait: -1})
		retryAfterSnapshotConflict(t, db, func(tx *gorm.DB) error {
			const session = "SELECT CONCAT_WS(' ', LAST_INSERT_ID(), @@innodb_lock_wait_timeout) FROM orders"
			var before, after string
			requireNoError(t, errors.Join(createOrder("own")(tx), tx.Exec("SET innodb_lock_wait_timeout = 7").Error, tx.Raw(session).Scan(&before).Error))
			requireNoError(t, do(tx, "2", func(*gorm.DB) error { return nil }))
			requireNoError(t, errors.Join(do(other, "1", createOrder("1")), callModes["joined"](other, "3", createOrder("3"))))
			if err := do(tx, "1", createOrder("1")); err != nil {
				return err
			}
			requireNoError(t, tx.Raw(session).Scan(&after).Error)
			if before != after {
				t.Errorf("got session state %s, want %s", after, before)
			}
			_, err := idempotency.DoBatch(tx, "shop", newEvents(5), createOrders)
			return err
		})
		assertCounts(t, db, 5, 5)
	})
}

// retryAfterSnapshotConflict commits a transaction that locks a row that is newer than its snapshot. With MariaDB's
// innodb_snapshot_isolation, the first attempt must fail transiently. Without it, there is only one.
func retryAfterSnapshotConflict(t *testing.T, db *gorm.DB, transaction func(tx *gorm.DB) error) {
	t.Helper()
	var conflicts bool
	requireNoError(t, db.Raw("SELECT 0 /*M! + @@innodb_snapshot_isolation*/").Scan(&conflicts).Error)
	if conflicts {
		if err := db.Transaction(transaction); !idempotency.Transient(err) {
			t.Fatalf("got %v, want a transient error", err)
		}
	}
	requireNoError(t, db.Transaction(transaction))
}

func TestJoinedBatchAndReplayLockNoGaps(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		other := b.connect(t, dsn+"&innodb_lock_wait_timeout=1", idempotency.Config{Wait: -1})
		requireNoError(t, do(db, "2", createOrder("2")))
		requireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Replay(tx, "shop", "8", nil)
			assertError(t, err, idempotency.ErrKeyNotFound, "")
			_, err = idempotency.DoBatch(tx, "shop", newEvents(3), createOrders)
			return errors.Join(err, do(other, "1a", createOrder("1a")), do(other, "9", createOrder("9")))
		}))
	})
}

func TestUnsupportedSessionSettingsAreRejected(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		for setting, value := range map[string]string{"autocommit": "0", "completion_type": "1", "character_set_connection": "latin1"} {
			db, dsn := b.open(t)
			assertError(t, do(b.connect(t, dsn+"&"+setting+"="+value, idempotency.Config{}), "e", createOrder("e")), idempotency.ErrSchema, setting)
			assertCounts(t, db, 0, 0)
		}
	})
}

func TestInFlightEventBlocksNoOther(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		for _, joined := range []bool{false, true} {
			db, dsn := b.open(t)
			other := b.connect(t, dsn, idempotency.Config{Wait: -1})
			requireNoError(t, do(db, "3", createOrder("3")))
			finish := holdInFlight(t, db, "7")
			_, err := idempotency.Replay(other, "shop", "7", nil)
			assertError(t, err, idempotency.ErrInFlight, "")
			sweeper, err := idempotency.NewSweeper(other, idempotency.SweeperConfig{})
			requireNoError(t, err)
			requireNoError(t, do(db, "old", createOrder("old")))
			requireNoError(t, db.Exec("UPDATE idempotency_keys SET expires_at = '2000-01-01' WHERE source = 'shop' AND event_id = 'old'").Error)
			if deleted, err := sweeper.SweepOnce(t.Context()); deleted != 1 {
				t.Errorf("%d keys were swept: %v", deleted, err)
			}
			if joined {
				other = other.Begin()
			}
			for i, result := range doBatchUntilSearched(other, newEvents(100)) {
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
				requireNoError(t, other.Commit().Error)
			}
			finish()
			assertCounts(t, db, 100, 101)
		}
	})
}

// doBatchUntilSearched delivers a batch. MySQL's search for locked keys ends after 5 seconds, and reports the keys that
// it has not reached as in flight. If a busy machine made the call take that long, those are redelivered.
func doBatchUntilSearched(db *gorm.DB, events []idempotency.Event) []idempotency.BatchResult {
	const searchLimit = 5 * time.Second
	const maxDeliveries = 5
	results := make([]idempotency.BatchResult, len(events))
	for delivery := range maxDeliveries {
		began := time.Now()
		latest, _ := idempotency.DoBatch(db, "shop", events, createOrders)
		for i := range results {
			if delivery == 0 || errors.Is(results[i].Err, idempotency.ErrInFlight) {
				results[i] = latest[i]
			}
		}
		if time.Since(began) < searchLimit {
			break
		}
	}
	return results
}

func TestInvalidSchemaOnMySQL(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		for change, words := range map[string]string{
			"MODIFY event_id varbinary(200), ENGINE=MyISAM":            "its engine is MyISAM",
			"MODIFY event_id varchar(200) COLLATE utf8mb4_general_ci":  "event_id is varchar(200)",
			"MODIFY response_raw blob":                                 "want longblob",
			"DROP PRIMARY KEY":                                         "must have the primary key",
			"DROP PRIMARY KEY, ADD PRIMARY KEY (source, event_id(20))": "must have the primary key",
			"ADD UNIQUE (event_id)":                                    "no other unique index",
			"DROP expires_at":                                          "run the migrations",
		} {
			db, _ := b.open(t)
			requireNoError(t, db.Exec("ALTER TABLE idempotency_keys "+change).Error)
			assertSchemaRejected(t, db, words)
		}
	})
}

func TestRollbackOnTimeoutAndReadOnlyServer(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		server, err := mysqlserver.Start("--innodb-rollback-on-timeout", "--innodb-flush-method=nosync")
		requireNoError(t, err)
		t.Cleanup(func() { requireNoError(t, server.Stop()) })
		b.dsn = func(t testing.TB) string {
			dsn, err := server.Create()
			requireNoError(t, err)
			return dsn
		}
		db, dsn := b.open(t)

		// On this server, a lock timeout on an in-flight key can roll back the waiting transaction.
		finish := holdInFlight(t, db, "7")
		idempotency.DoBatch(db, "shop", newEvents(10), func(*gorm.DB, []idempotency.Event) error { return errHandler }, idempotency.WithWait(0))
		assertCounts(t, db, 0, 0)
		assertError(t, callModes["joined"](db, "7", createOrder("7")), nil, "")
		finish()
		_, err = idempotency.DoBatch(db, "shop", newEvents(10), createOrders)
		requireNoError(t, err)
		assertCounts(t, db, 10, 10)

		// The server becomes a replica in the middle of a delivery.
		requireNoError(t, errors.Join(db.Exec("CREATE USER shop@localhost").Error, db.Exec("GRANT SELECT, INSERT, UPDATE, DELETE ON *.* TO shop@localhost").Error))
		shop := b.connect(t, strings.Replace(dsn, "root", "shop", 1), idempotency.Config{})
		assertError(t, do(shop, "e", func(tx *gorm.DB) error {
			return errors.Join(createOrder("e")(tx), db.WithContext(idempotency.WithoutScope(t.Context())).Exec("SET GLOBAL read_only = 1").Error)
		}), nil, "connect to a writable primary")
		assertError(t, do(shop, "e", createOrder("e")), nil, "connect to a writable primary")
		assertCounts(t, db, 10, 10)
	})
}
