package transactions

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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// ledgerEntry has a composite primary key, and an index that is not unique.
type ledgerEntry struct {
	Wallet  int `gorm:"primaryKey;autoIncrement:false"`
	Number  int `gorm:"primaryKey;autoIncrement:false"`
	Balance int `gorm:"index"`
}

// openUnchosen opens a database on which the application has chosen no isolation level, whatever the suite's settings.
func openUnchosen(t *testing.T, dsn string) (*gorm.DB, *fixture.LogRecorder) {
	t.Helper()
	logs := &fixture.LogRecorder{}
	db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}, KeepsDefaultIsolation: true})
	return db, logs
}

// repeatableReadDSN returns a database with wallets and a ledger, whose connections have REPEATABLE READ and nothing more.
func repeatableReadDSN(t *testing.T) string {
	t.Helper()
	dsn := testdb.Of(t).InboxDSN(t)
	db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
	fixture.RequireNoError(t, db.Migrator().CreateTable(&ledgerEntry{}))
	fixture.RequireNoError(t, db.Create(&ledgerEntry{Wallet: 1, Number: 1}).Error)
	switch {
	case testdb.Of(t).Has(testdb.PostgreSQL):
		return fixture.WithParameter(dsn, "default_transaction_isolation", perURL(dsn, "repeatable read"))
	case fixture.HasSnapshotIsolation(t, db):
		return fixture.WithParameter(dsn, "innodb_snapshot_isolation", "OFF")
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
func requireIsolationRefusal(t *testing.T, err error, logs *fixture.LogRecorder) {
	t.Helper()
	var refusal *idempotency.ConfigError
	isRefusal := errors.As(err, &refusal) && refusal.Field == "Config.Isolation" && idempotency.Decide(err) == idempotency.Pause
	if !isRefusal && !errors.Is(err, fixture.ErrNotAcknowledged) {
		t.Fatalf("got the error %v, want a pause for Config.Isolation", err)
	}
	logged := fmt.Sprint(logs.LinesAt("error"))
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
				err := fixture.ViaDo(db, name, inOrder(statements...))
				requireIsolationRefusal(t, err, logs)
				if !strings.Contains(err.Error(), "isolation_default_test.go:") {
					t.Errorf("got %v, want the statement's line", err)
				}
				fixture.AssertNoKey(t, db, "s", name)

				for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, idempotency.ConnectionIsolation} {
					chosen := idempotency.WithTxOptions(&sql.TxOptions{Isolation: level})
					fixture.RequireNoError(t, fixture.ViaIdempotent(db, fmt.Sprint(name, level), inOrder(statements...), chosen))
					fixture.MustExec(t, db, "DELETE FROM ledger_entries WHERE wallet = 7")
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
		requireIsolationRefusal(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			if tx.Exec("UPDATE wallets SET balance = balance + 100 WHERE id = 7").RowsAffected == 1 {
				return nil
			}
			return tx.Save(&fixture.Wallet{ID: 7, Balance: 100}).Error
		}), logs)
	}, testdb.MySQL)
}

func TestForgetNeedsNoChosenLevel(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openUnchosen(t, repeatableReadDSN(t))
		fixture.RequireNoError(t, fixture.ViaDo(db, "earlier", fixture.NoopHandler))
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error { return idempotency.Forget(tx.Statement.Context, tx, "s", "earlier") }))
		fixture.AssertNoKey(t, db, "s", "earlier")
	}, testdb.RowLocks)
}

func TestCodeThatNeedsNoGapLockNeedsNoSetting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openUnchosen(t, repeatableReadDSN(t))
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		fixture.MustExec(t, db, "CREATE TABLE cards (id integer PRIMARY KEY, number varchar(20) UNIQUE)")
		fixture.MustExec(t, db, "INSERT INTO cards VALUES (1, '1')")
		lockMissing := func(tx *gorm.DB) error { return tx.Clauses(fixture.ForUpdate).Take(&fixture.Wallet{}, 7).Error }
		for name, handler := range map[string]func(*gorm.DB) error{
			"lock by key": func(tx *gorm.DB) error {
				return errors.Join(tx.Clauses(fixture.ForUpdate).Take(&fixture.Wallet{}, 1).Error, fixture.WriteOrder(tx))
			},
			"lock by a composite key": func(tx *gorm.DB) error {
				return errors.Join(tx.Clauses(fixture.ForUpdate).First(&ledgerEntry{}, "wallet = ? AND number = ?", 1, 1).Error, fixture.WriteOrder(tx))
			},
			"missing row, no write": func(tx *gorm.DB) error {
				fixture.AssertError(t, lockMissing(tx), gorm.ErrRecordNotFound)
				return idempotency.Respond(tx, http.StatusNotFound, nil)
			},
			"Save of a new row":     func(tx *gorm.DB) error { return tx.Save(&fixture.Wallet{ID: 3}).Error },
			"update by key, insert": inOrder("UPDATE wallets SET balance = balance + 1 WHERE id = 2 AND balance >= 0", "INSERT INTO wallets (id) VALUES (4)"),
			"delete by a composite key, insert": func(tx *gorm.DB) error {
				entry := ledgerEntry{Wallet: 2, Number: 1}
				return errors.Join(tx.Create(&entry).Error, tx.Delete(&entry).Error, tx.Create(&entry).Error)
			},
			"lock by a unique key": inOrder("SELECT * FROM cards WHERE number = '1' FOR UPDATE", "DELETE FROM cards"),
			"insert, update":       inOrder(insertEntry, "UPDATE ledger_entries SET balance = 1 WHERE wallet = 7"),
			"Lock": func(tx *gorm.DB) error {
				defer idempotency.Lock(tx.Statement.Context, new(sync.Mutex))()
				return fixture.CreditWallet(tx, 1)
			},
			"the library's statements": func(tx *gorm.DB) error {
				message := inbox.Message{Source: "out", ID: "m", OrderingKey: "k"}
				_, batchErr := idempotency.DoBatch(tx, "s", fixture.EventsOf("a", "b"), func(*gorm.DB, []idempotency.Event) error { return nil })
				return errors.Join(batchErr, fixture.ViaDo(tx, "a", fixture.MustNotRun(t)), fixture.ViaDo(tx, "c", fixture.WriteOrder), in.Add(tx, message), in.Add(tx, message))
			},
		} {
			if err := fixture.ViaDo(db, name, handler); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
		fixture.RequireError(t, fixture.ViaDo(db, "missing row, error", func(tx *gorm.DB) error {
			return errors.Join(fixture.WriteOrder(tx), lockMissing(tx))
		}), gorm.ErrRecordNotFound)
		fixture.RequireNoError(t, fixture.EntryPoints["joined"](db, "in the caller's transaction", inOrder(lockLedger)))

		in.Handle("out", func(tx *gorm.DB, _ inbox.Message) error {
			fixture.AssertError(t, lockMissing(tx), gorm.ErrRecordNotFound)
			return nil // Deleting the message is no write of the application.
		})
		fixture.RequireNoError(t, in.RunOnce(t.Context()))
		fixture.AssertKeyCount(t, db, "out", 1)
		fixture.AssertWarnings(t, logs)
	}, testdb.MySQL)
}

func TestConnectionAtReadCommittedNeedsNoSetting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: repeatableReadDSN(t), MaxConns: 1, KeepsDefaultIsolation: true})
		fixture.MustExec(t, db, fixture.PerDatabase[string]{
			Postgres: "SET default_transaction_isolation = 'read committed'",
			MySQL:    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
		}.Of(t))
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", inOrder(lockLedger, "DELETE FROM ledger_entries WHERE wallet = 7", insertEntry)))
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
				return fixture.CreditWallet(tx, 1)
			},
		} {
			t.Run(name, func(t *testing.T) {
				db, logs := openUnchosen(t, dsn)
				requireIsolationRefusal(t, fixture.ViaDo(db, name, handler), logs)
				fixture.AssertNoKey(t, db, "s", name)

				fixture.RequireNoError(t, fixture.ViaDo(fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: fixture.ReadCommitted}), name, handler))
				serializable, _ := openUnchosen(t, withStrictIsolation(t, testdb.Of(t).DSN(t)))
				fixture.RequireNoError(t, serializable.Migrator().CreateTable(&fixture.Wallet{}))
				fixture.RequireNoError(t, serializable.Create(&fixture.Wallet{ID: 1}).Error)
				fixture.RequireNoError(t, fixture.ViaDo(serializable, name, handler))
			})
		}
	}, testdb.PostgreSQL)
}

func TestIsolationRefusalReplacesTheHandlersResult(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := repeatableReadDSN(t)
		for _, result := range []error{nil, idempotency.ErrSkip, idempotency.Permanent(fixture.ErrDeclined), fixture.ErrDeclined} {
			db, logs := openUnchosen(t, dsn)
			requireIsolationRefusal(t, enter(db, "e", func(tx *gorm.DB) error {
				_ = inOrder(lockLedger)(tx)
				_ = fixture.WriteOrder(tx)
				return result
			}), logs)
			fixture.AssertOrderCount(t, db, "e", 0)
		}
	}, testdb.RowLocks)
}

func TestConnectionThatPreventsLostUpdatesNeedsAChosenLevel(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "nested", "DoBatch", "Handler", "EventID", "IdempotencyKey"}, func(t *testing.T, enter fixture.EntryPoint) {
		dsn := withStrictIsolation(t, testdb.Of(t).DSN(t))
		db, logs := openUnchosen(t, dsn)
		requireIsolationRefusal(t, enter(db, "e", fixture.MustNotRun(t)), logs)
		requireIsolationRefusal(t, fixture.ViaIdempotent(db, "e", fixture.MustNotRun(t), idempotency.WithBefore(func(context.Context, string) error {
			return fixture.MustNotRun(t)(nil)
		})), logs)
		fixture.RequireNoError(t, fixture.EntryPoints["joined"](db, "joined", fixture.WriteOrder))

		fixture.RequireNoError(t, enter(fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: fixture.ReadCommitted}), "e", fixture.WriteOrder))
		fixture.RequireNoError(t, enter(db, "e", fixture.MustNotRun(t)))
	}, testdb.MySQL)
}

func TestIsolationRefusalUsesUpNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openUnchosen(t, repeatableReadDSN(t))
		in, err := inbox.New(db, inbox.Config{MaxAttempts: 1, Backoff: func(int) time.Duration { return 0 }})
		fixture.RequireNoError(t, err)
		in.Handle("s", func(tx *gorm.DB, _ inbox.Message) error { return idempotency.Permanent(inOrder(lockLedger)(tx)) })
		fixture.RequireNoError(t, in.Add(db, inbox.Message{Source: "s", ID: "e"}))

		const maxPauses = 25
		fixture.Eventually(t, "the message waits for a minute", func() bool {
			fixture.RequireNoError(t, in.RunOnce(t.Context()))
			waiting := "SELECT count(*) FROM idempotency_keys_inbox WHERE attempts = 0 AND pauses = ? AND run_at > ?"
			return fixture.QueryValue[int](t, db, waiting, maxPauses, fixture.DatabaseClock(t, db).Add(30*time.Second)) == 1
		})
	}, testdb.RowLocks)
}

func TestLevelOfAPoolIsReadOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{KeepsDefaultIsolation: true})
		fixture.RequireNoError(t, db.Migrator().CreateTable(&fixture.Wallet{}))
		fixture.RequireNoError(t, db.Create(&fixture.Wallet{ID: 1}).Error)
		for i, want := range []bool{true, false} {
			trace.Drain()
			fixture.RequireNoError(t, fixture.ViaDo(db, fmt.Sprint(i), func(tx *gorm.DB) error {
				return db.WithContext(tx.Statement.Context).Transaction(func(own *gorm.DB) error {
					return errors.Join(own.Take(&fixture.Wallet{}, 1).Error, own.Clauses(fixture.ForUpdate).Take(&fixture.Wallet{}, 1).Error)
				})
			}))
			sent := trace.Drain()
			if asked := slices.ContainsFunc(sent, func(text string) bool { return strings.HasPrefix(text, "SHOW") }); asked != want {
				t.Errorf("event %d: got %q, want a SHOW: %t", i, sent, want)
			}
		}
	}, testdb.PostgreSQL)
}
