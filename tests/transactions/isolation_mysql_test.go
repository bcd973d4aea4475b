package transactions

import (
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestMySQLIsRefusedAtStartupWithoutALevel(t *testing.T) {
	t.Parallel()
	dialector := mysql.New(mysql.Config{Conn: new(sql.DB), SkipInitializeWithVersion: true}) // Any statement would panic.
	db, err := gorm.Open(dialector, &gorm.Config{DisableAutomaticPing: true})
	fixture.RequireNoError(t, err)

	err = db.Use(idempotency.New(idempotency.Config{}))
	if refusal, ok := errors.AsType[*idempotency.ConfigError](err); !ok || refusal.Field != "Isolation" {
		t.Fatalf("got the error %v, want one for Isolation", err)
	}
	for level, want := range map[string]bool{"sql.LevelReadCommitted": true, "sql.LevelSerializable": true, "ConnectionIsolation": false} {
		if strings.Contains(err.Error(), level) != want {
			t.Errorf("got %q, want it to name %s: %t", err, level, want)
		}
	}
	fixture.RequireError(t, fixture.ViaDo(db, "e", fixture.MustNotRun(t)), idempotency.ErrNotRegistered)
	fixture.RequireNoError(t, db.Use(idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted})))
}

// openLedger returns a handle with the plugin on a database that has wallets and an empty ledger.
func openLedger(t *testing.T, dsn string, level sql.IsolationLevel) *gorm.DB {
	t.Helper()
	db := fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn, Config: idempotency.Config{Isolation: level}})
	fixture.RequireNoError(t, db.Migrator().CreateTable(&ledgerEntry{}))
	return db
}

// An application that starts also runs, whatever its data and its server's level. Each program runs twice, so that it
// first misses its row and then finds it.
func TestMySQLRefusesNoDeliveryAfterStartup(t *testing.T) {
	t.Parallel()
	programs := map[string]func(*gorm.DB) error{
		"one insert":    fixture.WriteOrder,
		"read and save": func(tx *gorm.DB) error { return fixture.CreditWallet(tx, 1) },
		"lock by a column that is not unique": func(tx *gorm.DB) error {
			return errors.Join(tx.Clauses(fixture.ForUpdate).Find(&fixture.Wallet{}, "balance = 0").Error, fixture.WriteOrder(tx))
		},
		"locked FirstOrCreate": func(tx *gorm.DB) error {
			return tx.Clauses(fixture.ForUpdate).FirstOrCreate(&fixture.Wallet{ID: 7}).Error
		},
		"update, or else insert": func(tx *gorm.DB) error {
			update := tx.Exec("UPDATE wallets SET balance = balance + 100 WHERE id = 7")
			if update.Error != nil || update.RowsAffected == 1 {
				return update.Error
			}
			return tx.Create(&fixture.Wallet{ID: 7, Balance: 100}).Error
		},
		"update to the same value, and insert": inOrder("UPDATE wallets SET balance = 5 WHERE id = 1", "REPLACE INTO wallets (id) VALUES (7)"),
	}
	testdb.Each(t, func(t *testing.T) {
		for name, program := range programs {
			t.Run(name, func(t *testing.T) {
				for _, dsn := range []string{testdb.Of(t).DSN(t), withStrictIsolation(t, testdb.Of(t).DSN(t))} {
					unset := fixture.OpenWithConfig(t, dsn, &gorm.Config{})
					fixture.RequireError(t, unset.Use(idempotency.New(idempotency.Config{})), idempotency.ErrInvalidConfig)

					db := openLedger(t, dsn, sql.LevelReadCommitted)
					fixture.RequireNoError(t, fixture.ViaDo(db, "first", program))
					fixture.RequireNoError(t, fixture.ViaDo(db, "second", program))
				}
			})
		}
	}, testdb.MySQL)
}

// ledgerRace is a handler that leaves wallet 7 with one entry. Another event interrupts it when it calls pause.
type ledgerRace struct {
	handler func(tx *gorm.DB, number int, pause func()) error

	// overlaps makes both events reach the pause before either continues. Otherwise the second event runs as a whole.
	overlaps bool
	wrongAt  sql.IsolationLevel
}

func addEntry(tx *gorm.DB, number int) error {
	return tx.Create(&ledgerEntry{Wallet: 7, Number: number}).Error
}

// addFirstEntry takes a lock, counts the entries, and adds one if there is none.
func addFirstEntry(tx *gorm.DB, lock string, number int, afterCount func()) error {
	if err := inOrder(lock)(tx); err != nil {
		return err
	}
	var entries int64
	err := tx.Model(&ledgerEntry{}).Where("wallet = 7").Count(&entries).Error
	afterCount()
	if err != nil || entries > 0 {
		return err
	}
	return addEntry(tx, number)
}

// readThenCallStore returns a handler that reads another table, and then calls a store that takes a lock.
func readThenCallStore(lock string) func(*gorm.DB, int, func()) error {
	return func(tx *gorm.DB, number int, pause func()) error {
		err := inOrder("SELECT * FROM orders")(tx)
		pause()
		if err != nil {
			return err
		}
		return tx.Transaction(func(store *gorm.DB) error { return addFirstEntry(store, lock, number, func() {}) })
	}
}

// run returns the number of entries after both events have succeeded.
func (race ledgerRace) run(t *testing.T, db *gorm.DB) int {
	t.Helper()
	deliver := func(number int, pause func()) error {
		handler := func(tx *gorm.DB) error { return race.handler(tx, number, pause) }
		for {
			if err := fixture.ViaDo(db, fmt.Sprint(number), handler); !idempotency.Transient(err) {
				return err
			}
		}
	}
	firstPaused := make(chan struct{})
	resume := make(chan struct{})
	resumeFirst := sync.OnceFunc(func() { close(resume) })
	fixture.RequireNoError(t, fixture.RunConcurrently(2, func(number int) error {
		if number == 0 {
			return deliver(number, sync.OnceFunc(func() {
				close(firstPaused)
				<-resume
			}))
		}
		<-firstPaused
		defer resumeFirst()
		return deliver(number, func() {
			if race.overlaps {
				resumeFirst()
			}
		})
	}))
	return fixture.QueryValue[int](t, db, "SELECT count(*) FROM ledger_entries")
}

// This is why MySQL has no default level, and why the advice names only READ COMMITTED and SERIALIZABLE.
func TestOnlySerializableIsRightForAllCodeOnMySQL(t *testing.T) {
	t.Parallel()
	races := map[string]ledgerRace{
		"lock an absent row, count, insert": {
			handler:  func(tx *gorm.DB, number int, pause func()) error { return addFirstEntry(tx, lockLedger, number, pause) },
			overlaps: true,
			wrongAt:  sql.LevelReadCommitted,
		},
		"delete the children, insert": {
			handler: func(tx *gorm.DB, number int, pause func()) error {
				err := tx.Exec("DELETE FROM ledger_entries WHERE wallet = 7").Error
				pause()
				if err != nil {
					return err
				}
				return addEntry(tx, number)
			},
			overlaps: true,
			wrongAt:  sql.LevelReadCommitted,
		},
		"read, and a store locks a parent": {
			handler: readThenCallStore("SELECT * FROM wallets WHERE id = 1 FOR UPDATE"),
			wrongAt: idempotency.ConnectionIsolation,
		},
		"read, and a store locks an absent row": {
			handler: readThenCallStore("SELECT * FROM wallets WHERE id = 7 FOR UPDATE"),
			wrongAt: idempotency.ConnectionIsolation,
		},
	}
	testdb.Each(t, func(t *testing.T) {
		for name, race := range races {
			for _, level := range []sql.IsolationLevel{sql.LevelReadCommitted, idempotency.ConnectionIsolation, sql.LevelSerializable} {
				entries := race.run(t, openLedger(t, testdb.Of(t).DSN(t), level))
				if isWrong := entries != 1; isWrong != (level == race.wrongAt) {
					t.Errorf("%s, at %v: got %d entries", name, level, entries)
				}
			}
		}
	}, testdb.MySQL)
}
