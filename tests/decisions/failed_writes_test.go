package decisions

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Writes that the table of openWithBudgets rejects.
const (
	duplicateBudget = "INSERT INTO budgets (id, amount) VALUES (1, 0)"
	overdrawnBudget = "UPDATE budgets SET amount = -1"
	orphanedBudget  = "INSERT INTO budgets (id, amount, parent) VALUES (2, 0, 99)"
	unmigratedWrite = "UPDATE budgets SET added_later = '" + fixture.Secret + "'"
)

// openWithBudgets returns a pool of one connection, with a table that has one row and each kind of constraint.
func openWithBudgets(t *testing.T, config gorm.Config) (*gorm.DB, *fixture.LogRecorder) {
	t.Helper()
	logs := &fixture.LogRecorder{}
	config.Logger = logs
	db := fixture.OpenDB(t, fixture.DBOptions{GORM: config, MaxConns: 1})
	if testdb.Of(t).Has(testdb.SQLite) {
		fixture.MustExec(t, db, "PRAGMA foreign_keys = ON")
	}
	fixture.MustExec(t, db, `CREATE TABLE budgets (id integer PRIMARY KEY, amount integer NOT NULL, parent integer,
		CONSTRAINT covered CHECK (amount >= 0), CONSTRAINT has_parent FOREIGN KEY (parent) REFERENCES budgets (id))`)
	fixture.MustExec(t, db, "INSERT INTO budgets (id, amount) VALUES (1, 0)")
	return db, logs
}

// ignore returns a handler that sends a statement through a store's handle, ignores its error, and writes an order.
func ignore(db *gorm.DB, statement string, args ...any) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		db.WithContext(tx.Statement.Context).Exec(statement, args...)
		return fixture.WriteOrder(tx)
	}
}

// requireIgnoredWrite checks that a delivery has failed retryably, with an error that has want and a line, but no value.
func requireIgnoredWrite(t *testing.T, err error, want string) {
	t.Helper()
	text := fmt.Sprint(err)
	namesLine := regexp.MustCompile(`failed_writes_test\.go:\d+`).MatchString(text)
	if idempotency.Decide(err) != idempotency.Retry || !namesLine || !strings.Contains(text, want) || strings.Contains(text, fixture.Secret) {
		t.Fatalf("got the error %v, want a retry that names %s and its line, but no value", err, want)
	}
}

func TestIgnoredWriteFailsUntilItsCauseIsFixed(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, _ := openWithBudgets(t, gorm.Config{})
		err := enter(db, "e", ignore(db, unmigratedWrite))
		if !errors.Is(err, fixture.ErrNotAcknowledged) {
			requireIgnoredWrite(t, err, `undefined column in a write to "budgets"`)
		}
		fixture.AssertOrderCount(t, db, "e", 0)

		fixture.MustExec(t, db, "ALTER TABLE budgets ADD added_later text")
		fixture.RequireNoError(t, enter(db, "e", ignore(db, unmigratedWrite)))
		if got := fixture.QueryValue[string](t, db, "SELECT added_later FROM budgets"); got != fixture.Secret {
			t.Errorf("got %q, want the retry to make the write", got)
		}
	})
}

func TestIgnoredWriteNamesItsCauseAndItsTableOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openWithBudgets(t, gorm.Config{})
		requireIgnoredWrite(t, fixture.ViaDo(db, "not null", ignore(db, "UPDATE budgets SET amount = NULL")),
			`: not-null violation, column amount in a write to "budgets"`)
		requireIgnoredWrite(t, fixture.ViaDo(db, "argument", ignore(db, "UPDATE budgets SET amount = ?", unencodable{})),
			`: client-side error in a write to "budgets"`)
	})
}

type unencodable struct{}

func (unencodable) Value() (driver.Value, error) { return nil, errors.New(fixture.Secret) }

// unmigrated has no table.
type unmigrated struct{ ID int }

func TestIgnoredWritesThatFail(t *testing.T) {
	t.Parallel()
	handlers := map[string]func(store, tx *gorm.DB) error{
		"not null": func(store, tx *gorm.DB) error { return ignore(store, fixture.InvalidInsert)(tx) },
		"client side": func(store, tx *gorm.DB) error {
			return ignore(store, "UPDATE budgets SET amount = ?", unencodable{})(tx)
		},
		"Create": func(store, _ *gorm.DB) error {
			store.Create(&unmigrated{ID: 1})
			return nil
		},
		"store's transaction": func(store, _ *gorm.DB) error {
			_ = store.Transaction(func(own *gorm.DB) error { return own.Exec(unmigratedWrite).Error })
			return nil
		},
		"CreateInBatches": func(_, tx *gorm.DB) error {
			tx.CreateInBatches([]unmigrated{{ID: 1}, {ID: 2}}, 1)
			return nil
		},
		"before the savepoint": func(store, tx *gorm.DB) error {
			store.Exec(unmigratedWrite)
			return fixture.ContinueAfter(t, unmigratedWrite)(tx)
		},
		"cancelled context": func(store, tx *gorm.DB) error {
			ctx, cancel := context.WithCancel(tx.Statement.Context)
			cancel()
			store.WithContext(ctx).Create(&fixture.Order{Event: "e"})
			return nil
		},
		"stored server error": func(store, tx *gorm.DB) error {
			store.Exec(unmigratedWrite)
			return idempotency.Respond(tx, http.StatusInternalServerError, nil)
		},
		"skip": func(store, _ *gorm.DB) error {
			if store.Exec(unmigratedWrite).Error != nil {
				return idempotency.ErrSkip // The handler takes every error for a duplicate.
			}
			return nil
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db, _ := openWithBudgets(t, gorm.Config{})
		for name, handler := range handlers {
			t.Run(name, func(t *testing.T) {
				requireIgnoredWrite(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error { return handler(db.WithContext(tx.Statement.Context), tx) }), "")
				fixture.AssertNoKey(t, db, "s", name)
			})
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestFailedWritesThatAHandlerHasDealtWithCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, translate := range []bool{false, true} {
			db, logs := openWithBudgets(t, gorm.Config{TranslateError: translate})
			handlers := map[string]func(*gorm.DB) error{
				"unique":      ignore(db, duplicateBudget),
				"check":       ignore(db, overdrawnBudget),
				"foreign key": ignore(db, orphanedBudget),
				"read":        ignore(db, fixture.InvalidQuery),
				"savepoint":   fixture.ContinueAfter(t, unmigratedWrite, fixture.InvalidInsert),
				"savepoint around batches": func(tx *gorm.DB) error {
					_ = tx.Transaction(func(nested *gorm.DB) error { return nested.CreateInBatches([]unmigrated{{ID: 1}, {ID: 2}}, 1).Error })
					return fixture.WriteOrder(tx)
				},
				"savepoint of a store": func(tx *gorm.DB) error {
					return db.WithContext(tx.Statement.Context).Transaction(fixture.ContinueAfter(t, unmigratedWrite))
				},
				"rejection": func(tx *gorm.DB) error {
					return errors.Join(ignore(db, unmigratedWrite)(tx), idempotency.Respond(tx, http.StatusBadRequest, nil))
				},
				"inner call": func(tx *gorm.DB) error {
					requireIgnoredWrite(t, fixture.ViaDo(tx, "inner", ignore(db, unmigratedWrite)), "budgets")
					return fixture.WriteOrder(tx)
				},
				"nothing to write": func(tx *gorm.DB) error {
					fixture.AssertError(t, tx.Create(&[]fixture.Order{}).Error, gorm.ErrEmptySlice)
					fixture.AssertError(t, tx.Delete(&[]fixture.Order{}).Error, gorm.ErrMissingWhereClause)
					return fixture.WriteOrder(tx)
				},
			}
			for name, handler := range handlers {
				if err := fixture.ViaDo(db, name, handler); err != nil {
					t.Errorf("%s: %v", name, err)
				}
			}
			fixture.AssertOrderCount(t, db, "e", int64(len(handlers)))
			fixture.AssertWarnings(t, logs)
			fixture.RequireError(t, fixture.ViaDo(db, "skip", func(tx *gorm.DB) error {
				return errors.Join(ignore(db, duplicateBudget)(tx), idempotency.ErrSkip)
			}), idempotency.ErrSkip)
		}
	})
}

func TestHandlerRecordsTheDeclineOfATrigger(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openWithBudgets(t, gorm.Config{})
		for i, raise := range (fixture.PerDatabase[[]string]{
			Postgres: []string{"RAISE 'insufficient funds'", fixture.RaiseStatement(t, "UF001")},
			MySQL:    []string{"SIGNAL SQLSTATE '45000'", fixture.RaiseStatement(t, "5001")},
			SQLite:   []string{"SELECT RAISE(ABORT, 'insufficient funds')"},
		}).Of(t) {
			drop := fixture.CreateRowTrigger(t, db, "UPDATE ON budgets", raise)
			fixture.RequireNoError(t, fixture.ViaDo(db, fmt.Sprint(i), ignore(db, "UPDATE budgets SET amount = 1")))
			drop()
			fixture.AssertOrderCount(t, db, "e", int64(i+1))
		}
	})
}

func TestIgnoredWriteFailsOnlyItsEventOfABatch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openWithBudgets(t, gorm.Config{})
		results, _ := idempotency.DoBatch(db, "s", fixture.EventsOf("a", "bad", "c"), func(tx *gorm.DB, fresh []idempotency.Event) error {
			if slices.ContainsFunc(fresh, func(event idempotency.Event) bool { return event.ID == "bad" }) {
				return ignore(db, unmigratedWrite)(tx)
			}
			return nil
		})
		requireIgnoredWrite(t, results[1].Err, "budgets")
		fixture.AssertKeyCount(t, db, "s", 2)
	})
}

// PostgreSQL reports a missing partition as a check violation, but no handler expects it.
func TestIgnoredWritesOnPostgreSQL(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, _ := openWithBudgets(t, gorm.Config{})
		fixture.MustExec(t, db, "CREATE TABLE ledger (month integer) PARTITION BY LIST (month)")
		fixture.MustExec(t, db, "CREATE TABLE bookings (days int4range, EXCLUDE USING gist (days WITH &&))")
		requireIgnoredWrite(t, fixture.ViaDo(db, "partition", ignore(db, "INSERT INTO ledger VALUES (1)")), "ledger")
		requireIgnoredWrite(t, fixture.ViaDo(db, "function", ignore(db, "SELECT unmigrated_credit(1)")), "")
		fixture.RequireNoError(t, fixture.ViaDo(db, "exclusion", ignore(db, "INSERT INTO bookings VALUES ('[1,3]'), ('[2,4]')")))
	}, testdb.PostgreSQL)
}
