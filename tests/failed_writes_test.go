package tests

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Writes that the table of openWithBudgets rejects.
const (
	duplicateBudget = "INSERT INTO budgets (id, amount) VALUES (1, 0)"
	overdrawnBudget = "UPDATE budgets SET amount = -1"
	orphanedBudget  = "INSERT INTO budgets (id, amount, parent) VALUES (2, 0, 99)"
	unmigratedWrite = "UPDATE budgets SET added_later = '" + secret + "'"
)

// openWithBudgets returns a pool of one connection, with a table that has one row and each kind of constraint.
func openWithBudgets(t *testing.T, config gorm.Config) (*gorm.DB, *logRecorder) {
	t.Helper()
	logs := &logRecorder{}
	config.Logger = logs
	db := openDB(t, dbOptions{gorm: config, maxConns: 1})
	if testdb.Of(t).Has(testdb.SQLite) {
		mustExec(t, db, "PRAGMA foreign_keys = ON")
	}
	mustExec(t, db, `CREATE TABLE budgets (id integer PRIMARY KEY, amount integer NOT NULL, parent integer,
		CONSTRAINT covered CHECK (amount >= 0), CONSTRAINT has_parent FOREIGN KEY (parent) REFERENCES budgets (id))`)
	mustExec(t, db, "INSERT INTO budgets (id, amount) VALUES (1, 0)")
	return db, logs
}

// continueAfter returns a handler that runs failing statements, each in a nested transaction, and then writes an order.
func continueAfter(t *testing.T, statements ...string) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		for _, statement := range statements {
			if tx.Transaction(func(nested *gorm.DB) error { return nested.Exec(statement).Error }) == nil {
				t.Errorf("%s: got no error, want one", statement)
			}
		}
		return writeOrder(tx)
	}
}

func TestEventThatCommitsWithoutAWriteIsNamed(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db, logs := openWithBudgets(t, gorm.Config{})
		throughStore := func(tx *gorm.DB) error {
			for range 3 {
				db.WithContext(tx.Statement.Context).Exec(unmigratedWrite)
			}
			return writeOrder(tx)
		}
		requireNoError(t, enter(db, "evt_1", throughStore))
		requireNoError(t, enter(db, "evt_2", continueAfter(t, unmigratedWrite, duplicateBudget)))
		requireNoError(t, enter(db, "evt_1", mustNotRun(t)))

		assertOrderCount(t, db, "e", 2)
		assertWarnings(t, logs, "evt_1", "evt_2")
		for _, warning := range logs.linesAt("warn") {
			if !strings.Contains(warning, `(undefined column in a write to "budgets")`) || strings.Contains(warning, secret) {
				t.Errorf("got %q, want one kind of error, its table and no value", warning)
			}
			if strings.Contains(warning, "around") {
				t.Errorf("got %q, want the inner event", warning)
			}
		}
	})
}

func TestFailedWriteNamesItsTableOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		statements := []string{"UPDATE budgets SET amount = NULL", overdrawnBudget, orphanedBudget}
		statements = append(statements, perDatabase[[]string]{
			postgres: []string{"UPDATE public.budgets SET amount = NULL"},
			mysql:    []string{"REPLACE INTO budgets (id, added_later) VALUES (2, 0)"},
			sqlite:   []string{"REPLACE INTO budgets (id, added_later) VALUES (2, 0)", "INSERT OR ABORT INTO budgets (id, added_later) VALUES (2, 0)"},
		}.of(t)...)
		db, logs := openWithBudgets(t, gorm.Config{})
		for i, statement := range statements {
			requireNoError(t, viaDo(db, fmt.Sprint(i), continueAfter(t, statement)))
		}
		assertWarnings(t, logs, slices.Repeat([]string{`budgets"`}, len(statements))...)
		for _, warning := range logs.linesAt("warn") {
			if strings.Count(warning, "budgets") != 1 {
				t.Errorf("got %q, want the table once", warning)
			}
		}
	})
}

type unencodable struct{}

func (unencodable) Value() (driver.Value, error) { return nil, errors.New(secret) }

func TestWriteThatNeverReachesTheServerIsNamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openWithBudgets(t, gorm.Config{})
		requireNoError(t, viaDo(db, "e", func(tx *gorm.DB) error {
			tx.Exec("UPDATE budgets SET amount = ?", unencodable{})
			return nil
		}))
		assertWarnings(t, logs, `event "e" of source "s" succeeded although a write failed (client-side error in a write to "budgets")`)
	})
}

func TestExpectedFailuresAreQuiet(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, translate := range []bool{false, true} {
			db, logs := openWithBudgets(t, gorm.Config{TranslateError: translate})
			requireNoError(t, viaDo(db, "duplicate row", continueAfter(t, duplicateBudget)))
			requireNoError(t, viaDo(db, "read", continueAfter(t, invalidQuery)))
			requireNoError(t, viaDo(db, "nothing to write", func(tx *gorm.DB) error {
				assertError(t, tx.Create(&[]order{}).Error, gorm.ErrEmptySlice)
				assertError(t, tx.Delete(&[]order{}).Error, gorm.ErrMissingWhereClause)
				return nil
			}))
			requireNoError(t, viaDo(db, "rejected", func(tx *gorm.DB) error {
				return errors.Join(continueAfter(t, overdrawnBudget)(tx), idempotency.Respond(tx, http.StatusPaymentRequired, "no funds"))
			}))
			err := viaDo(db, "rolled back", func(tx *gorm.DB) error {
				assertNoError(t, viaDo(tx, "inner", continueAfter(t, overdrawnBudget)))
				assertNoError(t, continueAfter(t, unmigratedWrite)(tx))
				return idempotency.ErrSkip
			})
			requireError(t, err, idempotency.ErrSkip)
			assertWarnings(t, logs)

			requireNoError(t, viaDo(db, "committed", continueAfter(t, overdrawnBudget)))
			assertWarnings(t, logs, `"committed"`)
		}
	})
}

func TestConstraintThatAHandlerMayExpectIsReportedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, translate := range []bool{false, true} {
			db, logs := openWithBudgets(t, gorm.Config{TranslateError: translate})
			for i := range 3 {
				requireNoError(t, viaDo(db, fmt.Sprint("check ", i), continueAfter(t, overdrawnBudget)))
				requireNoError(t, viaDo(db, fmt.Sprint("parent ", i), continueAfter(t, orphanedBudget)))
			}
			requireNoError(t, viaDo(db, "null 0", continueAfter(t, overdrawnBudget, invalidInsert)))
			requireNoError(t, viaDo(db, "null 1", continueAfter(t, invalidInsert, overdrawnBudget)))
			assertWarnings(t, logs, `"check 0"`, `"parent 0"`, `"null 0"`, `"null 1"`)
		}
	})
}

func TestFailedWriteOfABatchNamesTheEventsOfItsHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openWithBudgets(t, gorm.Config{})
		handler := func(tx *gorm.DB, _ []idempotency.Event) error { return continueAfter(t, unmigratedWrite)(tx) }
		for _, events := range [][]idempotency.Event{eventsOf("a"), eventsOf("a", "b"), eventsOf("a", "c", "b", "d"), numberedEvents(103)} {
			_, err := idempotency.DoBatch(db, "s", events, handler)
			requireNoError(t, err)
		}
		assertWarnings(t, logs, `event "a" of`, `event "b" of`, `events ["c" "d"] of source "s"`, `"] and 3 more of source "s"`)
	})
}

// storingLogger writes an order for each warning about a failed write.
type storingLogger struct {
	*logRecorder

	db *gorm.DB
}

func (l storingLogger) Warn(ctx context.Context, text string, _ ...any) {
	ctx, cancel := context.WithTimeout(ctx, longTimeout)
	defer cancel()
	if strings.Contains(text, "a write failed") {
		l.db.WithContext(ctx).Create(&order{Event: "logged"})
	}
}

func TestFailedWriteOfAnInnerCallIsLoggedOnceTheConnectionIsFree(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openWithBudgets(t, gorm.Config{})
		logging := db.Session(&gorm.Session{Logger: storingLogger{logRecorder: logs, db: db}})
		requireNoError(t, viaDo(logging, "outer", func(tx *gorm.DB) error {
			assertNoError(t, viaDo(tx, "inner", continueAfter(t, unmigratedWrite)))
			return idempotency.Respond(tx, http.StatusConflict, "this does not reject the inner event")
		}))
		assertOrderCount(t, db, "logged", 1)
	})
}

// PostgreSQL reports a missing partition as a check violation, but no handler expects it.
func TestEachEventThatLacksAPartitionIsNamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := openWithBudgets(t, gorm.Config{})
		mustExec(t, db, "CREATE TABLE ledger (month integer) PARTITION BY LIST (month)")
		mustExec(t, db, "CREATE TABLE bookings (days int4range, EXCLUDE USING gist (days WITH &&))")
		for _, id := range []string{"1", "2"} {
			requireNoError(t, viaDo(db, "entry "+id, continueAfter(t, "INSERT INTO ledger VALUES (1)")))
			requireNoError(t, viaDo(db, "booking "+id, continueAfter(t, "INSERT INTO bookings VALUES ('[1,3]'), ('[2,4]')")))
		}
		assertWarnings(t, logs, "entry 1", "booking 1", "entry 2")
	}, testdb.PostgreSQL)
}
