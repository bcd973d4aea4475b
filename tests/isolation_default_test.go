package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// ledgerEntry has a composite primary key, and an index that is not unique.
type ledgerEntry struct {
	Wallet  int `gorm:"primaryKey;autoIncrement:false"`
	Number  int `gorm:"primaryKey;autoIncrement:false"`
	Balance int `gorm:"index"`
}

// openUnchosen opens a database on which the application has chosen no isolation level, whatever the suite's settings.
func openUnchosen(t *testing.T, dsn string) (*gorm.DB, *logRecorder) {
	t.Helper()
	logs := &logRecorder{}
	db := openDB(t, dbOptions{dsn: dsn, gorm: gorm.Config{Logger: logs}, keepsDefaultIsolation: true})
	return db, logs
}

// repeatableReadDSN returns a database with wallets and a ledger, whose connections have REPEATABLE READ and nothing more.
func repeatableReadDSN(t *testing.T) string {
	t.Helper()
	dsn := testdb.Of(t).InboxDSN(t)
	db := openWallets(t, dbOptions{dsn: dsn})
	requireNoError(t, db.Migrator().CreateTable(&ledgerEntry{}))
	requireNoError(t, db.Create(&ledgerEntry{Wallet: 1, Number: 1}).Error)
	switch {
	case testdb.Of(t).Has(testdb.PostgreSQL):
		return withParameter(dsn, "default_transaction_isolation", perURL(dsn, "repeatable read"))
	case hasSnapshotIsolation(t, db):
		return withParameter(dsn, "innodb_snapshot_isolation", "OFF")
	}
	return dsn
}

// perURL quotes a value if the DSN consists of keywords.
func perURL(dsn, value string) string {
	if strings.Contains(dsn, "://") {
		return value
	}
	return "'" + value + "'"
}

// requireIsolationRefusal checks the result and the log of a delivery that needs a choice of level.
func requireIsolationRefusal(t *testing.T, err error, logs *logRecorder) {
	t.Helper()
	var refusal *idempotency.ConfigError
	isRefusal := errors.As(err, &refusal) && refusal.Field == "Config.Isolation" && idempotency.Decide(err) == idempotency.Pause
	if !isRefusal && !errors.Is(err, errNotAcknowledged) {
		t.Fatalf("got the error %v, want a pause for Config.Isolation", err)
	}
	logged := fmt.Sprint(logs.linesAt("error"))
	if !strings.Contains(logged, "sql.LevelReadCommitted") || !strings.Contains(logged, "idempotency.ConnectionIsolation") {
		t.Errorf("got the log %s, want both levels", logged)
	}
}

// inOrder returns a handler that sends statements, and returns the first error.
func inOrder(statements ...string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		for _, statement := range statements {
			send := tx.Exec
			if strings.HasPrefix(statement, "SELECT") {
				send = func(query string, _ ...any) *gorm.DB { return tx.Raw(query).Scan(&[]map[string]any{}) }
			}
			if err := send(statement).Error; err != nil {
				return err
			}
		}
		return nil
	}
}

const (
	insertEntry = "INSERT INTO ledger_entries (wallet, number, balance) VALUES (7, 1, 100)"
	lockLedger  = "SELECT * FROM ledger_entries WHERE wallet = 7 ORDER BY number DESC LIMIT 1 FOR UPDATE"
)

func TestRelianceOnGapLocksIsRefusedUntilALevelIsChosen(t *testing.T) {
	t.Parallel()
	programs := map[string][]string{
		"last entry":             {lockLedger, insertEntry},
		"part of the key":        {"SELECT * FROM ledger_entries WHERE wallet = 1 LOCK IN SHARE MODE"},
		"key or other rows":      {"SELECT * FROM wallets WHERE id = 1 OR balance = 5 FOR UPDATE"},
		"missing row":            {"SELECT * FROM wallets WHERE id = 7 FOR UPDATE", insertEntry},
		"write, missing row":     {insertEntry, "SELECT * FROM wallets WHERE id = 7 FOR UPDATE"},
		"select in a write":      {"INSERT INTO ledger_entries SELECT 7, COUNT(*), 100 FROM wallets"},
		"update, insert":         {"UPDATE ledger_entries SET balance = balance + 100 WHERE wallet = 7", insertEntry},
		"count of a missing row": {"SELECT count(*) FROM wallets WHERE id = 7 FOR UPDATE", insertEntry},
		"delete, upsert":         {"DELETE FROM ledger_entries WHERE wallet = 7", insertEntry + " ON DUPLICATE KEY UPDATE balance = balance"},
		"delete, insert":         {"DELETE FROM ledger_entries WHERE wallet = 7", insertEntry},
	}
	testdb.Each(t, func(t *testing.T) {
		dsn := repeatableReadDSN(t)
		for name, statements := range programs {
			t.Run(name, func(t *testing.T) {
				db, logs := openUnchosen(t, dsn)
				err := viaDo(db, name, inOrder(statements...))
				requireIsolationRefusal(t, err, logs)
				if !strings.Contains(err.Error(), "isolation_default_test.go:") {
					t.Errorf("got %v, want the statement's line", err)
				}
				assertNoKey(t, db, "s", name)

				for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, idempotency.ConnectionIsolation} {
					chosen := idempotency.WithTxOptions(&sql.TxOptions{Isolation: level})
					requireNoError(t, viaIdempotent(db, fmt.Sprint(name, level), inOrder(statements...), chosen))
					mustExec(t, db, "DELETE FROM ledger_entries WHERE wallet = 7")
				}
			})
		}
	}, testdb.MySQL)
}

// Two such handlers would both create the wallet, and the second upsert would replace the first credit.
func TestSaveAfterAnUpdateThatFoundNoRowIsRefused(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openUnchosen(t, repeatableReadDSN(t))
		requireIsolationRefusal(t, viaDo(db, "e", func(tx *gorm.DB) error {
			if tx.Exec("UPDATE wallets SET balance = balance + 100 WHERE id = 7").RowsAffected == 1 {
				return nil
			}
			return tx.Save(&wallet{ID: 7, Balance: 100}).Error
		}), logs)
	}, testdb.MySQL)
}

func TestForgetNeedsNoChosenLevel(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openUnchosen(t, repeatableReadDSN(t))
		requireNoError(t, viaDo(db, "earlier", noopHandler))
		requireNoError(t, viaDo(db, "e", func(tx *gorm.DB) error { return idempotency.Forget(tx.Statement.Context, tx, "s", "earlier") }))
		assertNoKey(t, db, "s", "earlier")
	}, testdb.RowLocks)
}

func TestCodeThatNeedsNoGapLockNeedsNoSetting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openUnchosen(t, repeatableReadDSN(t))
		in, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
		mustExec(t, db, "CREATE TABLE cards (id integer PRIMARY KEY, number varchar(20) UNIQUE)")
		mustExec(t, db, "INSERT INTO cards VALUES (1, '1')")
		lockMissing := func(tx *gorm.DB) error { return tx.Clauses(forUpdate).Take(&wallet{}, 7).Error }
		for name, handler := range map[string]func(*gorm.DB) error{
			"lock by key": func(tx *gorm.DB) error {
				return errors.Join(tx.Clauses(forUpdate).Take(&wallet{}, 1).Error, writeOrder(tx))
			},
			"lock by a composite key": func(tx *gorm.DB) error {
				return errors.Join(tx.Clauses(forUpdate).First(&ledgerEntry{}, "wallet = ? AND number = ?", 1, 1).Error, writeOrder(tx))
			},
			"missing row, no write": func(tx *gorm.DB) error {
				assertError(t, lockMissing(tx), gorm.ErrRecordNotFound)
				return idempotency.Respond(tx, http.StatusNotFound, nil)
			},
			"Save of a new row":     func(tx *gorm.DB) error { return tx.Save(&wallet{ID: 3}).Error },
			"update by key, insert": inOrder("UPDATE wallets SET balance = balance + 1 WHERE id = 2 AND balance >= 0", "INSERT INTO wallets (id) VALUES (4)"),
			"delete by a composite key, insert": func(tx *gorm.DB) error {
				entry := ledgerEntry{Wallet: 2, Number: 1}
				return errors.Join(tx.Create(&entry).Error, tx.Delete(&entry).Error, tx.Create(&entry).Error)
			},
			"lock by a unique key": inOrder("SELECT * FROM cards WHERE number = '1' FOR UPDATE", "DELETE FROM cards"),
			"insert, update":       inOrder(insertEntry, "UPDATE ledger_entries SET balance = 1 WHERE wallet = 7"),
			"Lock": func(tx *gorm.DB) error {
				defer idempotency.Lock(tx.Statement.Context, new(sync.Mutex))()
				return creditWallet(tx, 1)
			},
			"the library's statements": func(tx *gorm.DB) error {
				message := inbox.Message{Source: "out", ID: "m", OrderingKey: "k"}
				_, batchErr := idempotency.DoBatch(tx, "s", eventsOf("a", "b"), func(*gorm.DB, []idempotency.Event) error { return nil })
				return errors.Join(batchErr, viaDo(tx, "a", mustNotRun(t)), viaDo(tx, "c", writeOrder), in.Add(tx, message), in.Add(tx, message))
			},
		} {
			if err := viaDo(db, name, handler); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
		requireError(t, viaDo(db, "missing row, error", func(tx *gorm.DB) error {
			return errors.Join(writeOrder(tx), lockMissing(tx))
		}), gorm.ErrRecordNotFound)
		requireNoError(t, entryPoints["joined"](db, "in the caller's transaction", inOrder(lockLedger)))

		in.Handle("out", func(tx *gorm.DB, _ inbox.Message) error {
			assertError(t, lockMissing(tx), gorm.ErrRecordNotFound)
			return nil // Deleting the message is no write of the application.
		})
		requireNoError(t, in.RunOnce(t.Context()))
		assertKeyCount(t, db, "out", 1)
		assertWarnings(t, logs)
	}, testdb.MySQL)
}

func TestConnectionAtReadCommittedNeedsNoSetting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{dsn: repeatableReadDSN(t), maxConns: 1, keepsDefaultIsolation: true})
		mustExec(t, db, perDatabase[string]{
			postgres: "SET default_transaction_isolation = 'read committed'",
			mysql:    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
		}.of(t))
		requireNoError(t, viaDo(db, "e", inOrder(lockLedger, "DELETE FROM ledger_entries WHERE wallet = 7", insertEntry)))
	}, testdb.RowLocks)
}

// A handler's snapshot is that of its claim, so it lacks what the previous holder of a lock has written.
func TestLockAtRepeatableReadIsRefusedUntilALevelIsChosen(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := repeatableReadDSN(t)
		for name, handler := range map[string]func(*gorm.DB) error{
			"parent row":    inOrder("SELECT * FROM wallets WHERE id = 1 FOR UPDATE"),
			"advisory lock": inOrder("SELECT pg_advisory_xact_lock(1)"),
			"table":         inOrder("SET LOCAL lock_timeout = 1000; LOCK TABLE wallets"),
			"mutex": func(tx *gorm.DB) error {
				defer idempotency.Lock(tx.Statement.Context, new(sync.Mutex))()
				return creditWallet(tx, 1)
			},
		} {
			t.Run(name, func(t *testing.T) {
				db, logs := openUnchosen(t, dsn)
				requireIsolationRefusal(t, viaDo(db, name, handler), logs)
				assertNoKey(t, db, "s", name)

				requireNoError(t, viaDo(openDB(t, dbOptions{dsn: dsn, config: readCommitted}), name, handler))
				serializable, _ := openUnchosen(t, withStrictIsolation(t, testdb.Of(t).DSN(t)))
				requireNoError(t, serializable.Migrator().CreateTable(&wallet{}))
				requireNoError(t, serializable.Create(&wallet{ID: 1}).Error)
				requireNoError(t, viaDo(serializable, name, handler))
			})
		}
	}, testdb.PostgreSQL)
}

func TestIsolationRefusalReplacesTheHandlersResult(t *testing.T) {
	t.Parallel()
	eachOf(t, []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter entryPoint) {
		dsn := repeatableReadDSN(t)
		for _, result := range []error{nil, idempotency.ErrSkip, idempotency.Permanent(errDeclined), errDeclined} {
			db, logs := openUnchosen(t, dsn)
			requireIsolationRefusal(t, enter(db, "e", func(tx *gorm.DB) error {
				_ = inOrder(lockLedger)(tx)
				_ = writeOrder(tx)
				return result
			}), logs)
			assertOrderCount(t, db, "e", 0)
		}
	}, testdb.RowLocks)
}

func TestConnectionThatPreventsLostUpdatesNeedsAChosenLevel(t *testing.T) {
	t.Parallel()
	eachOf(t, []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter entryPoint) {
		dsn := withStrictIsolation(t, testdb.Of(t).DSN(t))
		db, logs := openUnchosen(t, dsn)
		requireIsolationRefusal(t, enter(db, "e", mustNotRun(t)), logs)
		requireIsolationRefusal(t, viaIdempotent(db, "e", mustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			return mustNotRun(t)(nil)
		})), logs)
		requireNoError(t, entryPoints["joined"](db, "joined", writeOrder))

		requireNoError(t, enter(openDB(t, dbOptions{dsn: dsn, config: readCommitted}), "e", writeOrder))
		requireNoError(t, enter(db, "e", mustNotRun(t)))
	}, testdb.MySQL)
}

func TestIsolationRefusalUsesUpNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openUnchosen(t, repeatableReadDSN(t))
		in, err := inbox.New(db, inbox.Config{MaxAttempts: 1, Backoff: func(int) time.Duration { return 0 }})
		requireNoError(t, err)
		in.Handle("s", func(tx *gorm.DB, _ inbox.Message) error { return idempotency.Permanent(inOrder(lockLedger)(tx)) })
		requireNoError(t, in.Add(db, inbox.Message{Source: "s", ID: "e"}))

		const maxPauses = 25
		eventually(t, "the message waits for a minute", func() bool {
			requireNoError(t, in.RunOnce(t.Context()))
			waiting := "SELECT count(*) FROM idempotency_keys_inbox WHERE attempts = 0 AND pauses = ? AND run_at > ?"
			return queryValue[int](t, db, waiting, maxPauses, databaseClock(t, db).Add(30*time.Second)) == 1
		})
	}, testdb.RowLocks)
}

func TestLevelOfAPoolIsReadOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := openTraced(t, dbOptions{keepsDefaultIsolation: true})
		requireNoError(t, db.Migrator().CreateTable(&wallet{}))
		requireNoError(t, db.Create(&wallet{ID: 1}).Error)
		for i, want := range []bool{true, false} {
			trace.drain()
			requireNoError(t, viaDo(db, fmt.Sprint(i), func(tx *gorm.DB) error {
				return db.WithContext(tx.Statement.Context).Transaction(func(own *gorm.DB) error {
					return errors.Join(own.Take(&wallet{}, 1).Error, own.Clauses(forUpdate).Take(&wallet{}, 1).Error)
				})
			}))
			sent := trace.drain()
			if asked := slices.ContainsFunc(sent, func(text string) bool { return strings.HasPrefix(text, "SHOW") }); asked != want {
				t.Errorf("event %d: got %q, want a SHOW: %t", i, sent, want)
			}
		}
	}, testdb.PostgreSQL)
}
