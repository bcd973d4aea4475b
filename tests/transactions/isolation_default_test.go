package transactions

import (
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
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

// openUnchosen opens a database on which the application has chosen no isolation level.
func openUnchosen(t *testing.T, dsn string) (*gorm.DB, *fixture.LogRecorder) {
	t.Helper()
	logs := &fixture.LogRecorder{}
	db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, GORM: gorm.Config{Logger: logs}})
	return db, logs
}

// repeatableReadDSN returns a database with wallets and a ledger, whose connections have REPEATABLE READ and nothing more.
func repeatableReadDSN(t *testing.T) string {
	t.Helper()
	dsn := testdb.Of(t).InboxDSN(t)
	db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})
	fixture.RequireNoError(t, db.Migrator().CreateTable(&ledgerEntry{}))
	fixture.RequireNoError(t, db.Create(&ledgerEntry{Wallet: 1, Number: 1}).Error)
	return fixture.WithParameter(dsn, "default_transaction_isolation", perURL(dsn, "repeatable read"))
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

func TestForgetNeedsNoChosenLevel(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openUnchosen(t, repeatableReadDSN(t))
		fixture.RequireNoError(t, fixture.ViaDo(db, "earlier", fixture.NoopHandler))
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error { return idempotency.Forget(tx.Statement.Context, tx, "s", "earlier") }))
		fixture.AssertNoKey(t, db, "s", "earlier")
	}, testdb.PostgreSQL)
}

func TestConnectionAtReadCommittedNeedsNoSetting(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: repeatableReadDSN(t), MaxConns: 1})
		fixture.MustExec(t, db, "SET default_transaction_isolation = 'read committed'")
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", inOrder(lockLedger, "DELETE FROM ledger_entries WHERE wallet = 7", insertEntry)))
	}, testdb.PostgreSQL)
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
		} {
			t.Run(name, func(t *testing.T) {
				db, logs := openUnchosen(t, dsn)
				requireIsolationRefusal(t, fixture.ViaDo(db, name, handler), logs)
				fixture.AssertNoKey(t, db, "s", name)

				chosen := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Isolation: sql.LevelReadCommitted}})
				fixture.RequireNoError(t, fixture.ViaDo(chosen, name, handler))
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
	}, testdb.PostgreSQL)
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
	}, testdb.PostgreSQL)
}

func TestLevelOfAPoolIsReadOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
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
