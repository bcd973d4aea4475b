package transactions

import (
	"context"
	"errors"
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// These tests cover the savepoints that a handler creates on its tx. The package tests/differential compares many more
// combinations with plain GORM.

// readThroughStore makes another handle use the transaction.
func readThroughStore(t testing.TB, db, tx *gorm.DB) {
	t.Helper()
	fixture.AssertNoError(t, db.WithContext(tx.Statement.Context).Find(&[]fixture.Order{}).Error)
}

// withTransactionHandle adapts a handler to the middlewares, which give it a handle on the pool instead of a transaction.
func withTransactionHandle(handler func(tx *gorm.DB) error) func(*gorm.DB) error {
	return func(tx *gorm.DB) error {
		if _, isTransaction := tx.Statement.ConnPool.(gorm.TxCommitter); isTransaction {
			return handler(tx)
		}
		return tx.Transaction(handler)
	}
}

func TestHandlerContinuesAfterANestedTransactionHasFailed(t *testing.T) {
	t.Parallel()
	reads := map[string]func(t testing.TB, db, tx *gorm.DB){
		"store": readThroughStore,
		"Scan":  func(t testing.TB, _, tx *gorm.DB) { fixture.AssertNoError(t, tx.Raw("SELECT 1").Scan(new(int)).Error) },
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for event, read := range reads {
			fixture.RequireNoError(t, enter(db, event, func(tx *gorm.DB) error {
				err := tx.Transaction(func(nested *gorm.DB) error {
					read(t, db, nested)
					fixture.AssertNoError(t, nested.Transaction(func(inner *gorm.DB) error { return fixture.InsertOrder(inner, event) }))
					return nested.Exec(fixture.DuplicateInsert).Error
				})
				if err == nil {
					t.Error("the invalid statement succeeded")
				}
				return fixture.InsertOrder(tx, event)
			}))
			fixture.AssertOrderCount(t, db, event, 1)
		}
	})
}

// On PostgreSQL, the second nested transaction cannot create its savepoint. GORM ignores that, and later rolls back to it.
func TestHandlerContinuesAfterATransactionBeganDespiteAnError(t *testing.T) {
	t.Parallel()
	const (
		beforeTheSavepoint = "before the savepoint"
		beforeTheError     = "before the error"
		afterTheError      = "after the error"
	)
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for _, event := range []string{beforeTheSavepoint, beforeTheError, afterTheError} {
			scanAt := func(tx *gorm.DB, position string) {
				if position == event {
					_ = tx.Raw("SELECT 1").Scan(new(int))
				}
			}
			fixture.AssertNoError(t, enter(db, event, func(tx *gorm.DB) error {
				scanAt(tx, beforeTheSavepoint)
				_ = tx.Transaction(func(nested *gorm.DB) error {
					scanAt(nested, beforeTheError)
					fixture.AssertNoError(t, fixture.InsertOrder(nested, event))
					err := nested.Exec(fixture.DuplicateInsert).Error
					return errors.Join(err, nested.Transaction(func(inner *gorm.DB) error {
						scanAt(inner, afterTheError)
						return fixture.InsertOrder(inner, event)
					}))
				})
				return fixture.InsertOrder(tx, event)
			}))
			fixture.AssertOrderCount(t, db, event, 1)
		}
	})
}

// GORM's driver for PostgreSQL discards the error of RollbackTo, so the write would otherwise commit unnoticed.
func TestRollbackToAnUnknownSavepointFailsAStandaloneDelivery(t *testing.T) {
	t.Parallel()
	beginnings := map[string]func(t testing.TB, db, tx *gorm.DB){
		"alone":         func(testing.TB, *gorm.DB, *gorm.DB) {},
		"after a store": readThroughStore,
		"after a savepoint": func(t testing.TB, db, tx *gorm.DB) {
			readThroughStore(t, db, tx)
			fixture.MustExec(t, tx, "SAVEPOINT a")
		},
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for event, begin := range beginnings {
			err := fixture.ViaDo(db, event, func(tx *gorm.DB) error {
				begin(t, db, tx)
				fixture.AssertNoError(t, fixture.InsertOrder(tx, event))
				_ = tx.Exec("ROLLBACK TO SAVEPOINT missing")
				return nil
			})
			if err == nil || errors.Is(err, idempotency.ErrOutcomeUnknown) {
				t.Errorf("%s: got error %v, want a rollback", event, err)
			}
			fixture.AssertOrderCount(t, db, event, 0)
			fixture.AssertNoKey(t, db, "s", event)
		}
	})
}

// Each case creates the savepoint a, writes, uses the name a again, and then rolls back to the first a.
func TestEndedSavepointDoesNotHideAnEarlierOne(t *testing.T) {
	t.Parallel()
	release := func(t *testing.T, _, tx *gorm.DB) {
		fixture.MustExec(t, tx, "SAVEPOINT a")
		fixture.MustExec(t, tx, "RELEASE SAVEPOINT a")
	}
	reuses := map[string]func(t *testing.T, db, tx *gorm.DB){
		"released": release,
		"released after a store has joined": func(t *testing.T, db, tx *gorm.DB) {
			readThroughStore(t, db, tx)
			release(t, db, tx)
		},
		"released with an enclosing savepoint": func(t *testing.T, _, tx *gorm.DB) {
			fixture.MustExec(t, tx, "SAVEPOINT b")
			fixture.MustExec(t, tx, "SAVEPOINT a")
			fixture.MustExec(t, tx, "RELEASE SAVEPOINT b")
		},
		"rolled back": func(t *testing.T, _, tx *gorm.DB) {
			fixture.MustExec(t, tx, "SAVEPOINT b")
			fixture.MustExec(t, tx, "SAVEPOINT a")
			fixture.MustExec(t, tx, "ROLLBACK TO SAVEPOINT b")
		},
		"in a store's transaction": func(t *testing.T, db, tx *gorm.DB) {
			store := db.WithContext(tx.Statement.Context)
			fixture.AssertNoError(t, store.Transaction(func(own *gorm.DB) error { return own.SavePoint("a").Error }))
			fixture.AssertNoError(t, fixture.WriteOrder(tx))
		},
	}
	beginnings := map[string]func(t testing.TB, db, tx *gorm.DB){
		"alone":         func(testing.TB, *gorm.DB, *gorm.DB) {},
		"after a store": readThroughStore,
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, reuse := range reuses {
			if testdb.Of(t).Has(testdb.MySQL) && name != "in a store's transaction" {
				continue // See TestEndedSavepointUncoversNoEarlierOneOnMySQL.
			}
			for beginning, begin := range beginnings {
				event := name + ", " + beginning
				fixture.AssertNoError(t, enter(db, event, withTransactionHandle(func(tx *gorm.DB) error {
					begin(t, db, tx)
					fixture.MustExec(t, tx, "SAVEPOINT a")
					fixture.AssertNoError(t, fixture.InsertOrder(tx, event))
					// A call inside a caller's transaction rejects the function, which must not run either.
					_ = idempotency.AfterCommit(tx, func(context.Context) { t.Errorf("%s: a discarded function ran", event) })
					reuse(t, db, tx)
					return tx.Exec("ROLLBACK TO SAVEPOINT a").Error
				})))
				fixture.AssertOrderCount(t, db, event, 0)
			}
		}
	})
}

// MySQL removes a savepoint when its name is used again.
func TestEndedSavepointUncoversNoEarlierOneOnMySQL(t *testing.T) {
	t.Parallel()
	reuses := map[string][]string{
		"released":                             {"SAVEPOINT a", "RELEASE SAVEPOINT a"},
		"released with an enclosing savepoint": {"SAVEPOINT b", "SAVEPOINT a", "RELEASE SAVEPOINT b"},
		"rolled back":                          {"SAVEPOINT b", "SAVEPOINT a", "ROLLBACK TO SAVEPOINT b"},
		"rolled back after a write":            {"SAVEPOINT b", "SAVEPOINT a", "DELETE FROM orders", "ROLLBACK TO SAVEPOINT b"},
	}
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for event, statements := range reuses {
			fixture.AssertNoError(t, enter(db, event, withTransactionHandle(func(tx *gorm.DB) error {
				fixture.MustExec(t, tx, "SAVEPOINT a")
				fixture.AssertNoError(t, fixture.InsertOrder(tx, event))
				for _, statement := range statements {
					fixture.MustExec(t, tx, statement)
				}
				if tx.Exec("ROLLBACK TO SAVEPOINT a").Error == nil {
					t.Errorf("%s: the rollback to a removed savepoint succeeded", event)
				}
				return nil
			})))
			fixture.AssertOrderCount(t, db, event, 1)
		}
	}, testdb.MySQL)
}

// As in plain GORM, the rollback fails. That aborts the transaction only on PostgreSQL.
func TestDeferredRollbackAfterAReleaseDiscardsNoWrite(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := enter(db, "e", withTransactionHandle(func(tx *gorm.DB) error {
			readThroughStore(t, db, tx)
			fixture.MustExec(t, tx, "SAVEPOINT a")
			defer tx.Exec("ROLLBACK TO SAVEPOINT a")
			fixture.AssertNoError(t, fixture.WriteOrder(tx))
			return tx.Exec("RELEASE SAVEPOINT a").Error
		}))
		if !testdb.Of(t).Has(testdb.AbortOnError) {
			fixture.RequireNoError(t, err)
			fixture.AssertOrderCount(t, db, "e", 1)
			return
		}
		if err == nil {
			t.Error("the delivery succeeded in an aborted transaction")
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

func TestHandlerRecoversFromARollbackToAReleasedSavepoint(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			_ = tx.Transaction(func(nested *gorm.DB) error {
				fixture.AssertNoError(t, nested.Raw("SELECT 1").Scan(new(int)).Error)
				fixture.MustExec(t, nested, "SAVEPOINT a")
				defer nested.Exec("ROLLBACK TO SAVEPOINT a")
				fixture.AssertNoError(t, fixture.WriteOrder(nested))
				fixture.MustExec(t, nested, "RELEASE SAVEPOINT a")
				return fixture.ErrRollback
			})
			return fixture.WriteOrder(tx)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	})
}

func TestSavepointRemainsIfItsReleaseFails(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "nested"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		ran := false
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "SAVEPOINT enclosing")
			fixture.AssertNoError(t, idempotency.AfterCommit(tx, func(context.Context) { ran = true }))
			fixture.MustExec(t, tx, "SAVEPOINT a")
			fixture.AssertNoError(t, fixture.WriteOrder(tx))
			_ = tx.Exec(fixture.InvalidInsert).Error
			fixture.RequireSQLState(t, tx.Exec("RELEASE SAVEPOINT a").Error, "25P02")
			fixture.MustExec(t, tx, "ROLLBACK TO SAVEPOINT a")
			return fixture.WriteOrder(tx)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
		if !ran {
			t.Error("the function from before the savepoint did not run")
		}
	}, testdb.AbortOnError)
}

func TestRollbackToASavepointFromConnPoolKeepsTheEarlierResponse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		ran := false
		result, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			fixture.AssertNoError(t, idempotency.AfterCommit(tx, func(context.Context) { ran = true }))
			fixture.AssertNoError(t, idempotency.Respond(tx, http.StatusCreated, nil))
			_, err := tx.Statement.ConnPool.ExecContext(t.Context(), "SAVEPOINT a")
			return errors.Join(err, fixture.WriteOrder(tx), tx.Exec("ROLLBACK TO SAVEPOINT a").Error)
		})
		if err != nil || result.Status != http.StatusCreated || !ran {
			t.Errorf("got %+v and error %v, and the function ran: %t; want status 201, and true", result, err, ran)
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// The second savepoint is released after another handle has joined, so the rollback goes to the first.
func TestReleaseAfterAStoresReadUncoversTheEarlierSavepoint(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		if testdb.Of(t).Has(testdb.MySQL) {
			t.Skip("see TestEndedSavepointUncoversNoEarlierOneOnMySQL")
		}
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.MustExec(t, tx, "SAVEPOINT a")
			fixture.AssertNoError(t, fixture.WriteOrder(tx))
			fixture.MustExec(t, tx, "SAVEPOINT a")
			readThroughStore(t, db, tx)
			fixture.MustExec(t, tx, "RELEASE SAVEPOINT a")
			return tx.Exec("ROLLBACK TO SAVEPOINT a").Error
		}))
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func TestReleaseOfAnUnknownSavepointFails(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		err := enter(fixture.OpenDB(t, fixture.DBOptions{}), "e", withTransactionHandle(func(tx *gorm.DB) error {
			if tx.Exec("RELEASE SAVEPOINT missing").Error == nil {
				t.Error("the release succeeded")
			}
			return nil
		}))
		if want := testdb.Of(t).Has(testdb.AbortOnError); (err != nil) != want {
			t.Errorf("got error %v, want one: %t", err, want)
		}
	})
}

// The rollback would discard the store's write, which has succeeded.
func TestSavepointAmongOtherStatementsIsRefused(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := enter(db, "e", withTransactionHandle(func(tx *gorm.DB) error {
			_ = tx.Exec("SAVEPOINT a; DELETE FROM orders")
			_ = fixture.WriteOrder(db.WithContext(tx.Statement.Context))
			_ = tx.Exec("ROLLBACK TO SAVEPOINT a; RELEASE SAVEPOINT a")
			return nil
		}))
		fixture.RequireFailure(t, err, idempotency.ErrRefused)
		fixture.AssertKeyCount(t, db, "s", 0)
	})
}

func TestNestedTransactionRollsBackTheWriteOfAView(t *testing.T) {
	t.Parallel()
	fixture.EachOf(t, []string{"Do", "joined", "nested"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE FUNCTION add_order() RETURNS int LANGUAGE sql AS $$ "+insertOrderSQL+" RETURNING 1 $$")
		fixture.MustExec(t, db, "CREATE VIEW added AS SELECT add_order()")
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			fixture.AssertError(t, tx.Transaction(func(nested *gorm.DB) error {
				fixture.MustExec(t, nested, "SELECT * FROM added")
				return fixture.ErrRollback
			}), fixture.ErrRollback)
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.PostgreSQL)
}

// The inner call takes over the savepoint of the store's read. Its rollback ends the abort on the server.
func TestFailedInnerCallDoesNotHideAnEarlierError(t *testing.T) {
	t.Parallel()
	ignoreBothErrors := func(t *testing.T, db, tx *gorm.DB) {
		fixture.AssertNoError(t, fixture.WriteOrder(tx))
		readThroughStore(t, db, tx)
		_ = tx.Exec(fixture.InvalidInsert)
		_ = fixture.ViaDo(tx, "inner", fixture.WriteOrder)
	}
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireRolledBack(t, db, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			ignoreBothErrors(t, db, tx)
			return nil
		}))

		fixture.RequireNoError(t, fixture.ViaDo(db, "recovers", func(tx *gorm.DB) error {
			_ = tx.Transaction(func(nested *gorm.DB) error {
				ignoreBothErrors(t, db, nested)
				return fixture.ErrRollback
			})
			return fixture.InsertOrder(tx, "recovers")
		}))
		fixture.AssertOrderCount(t, db, "recovers", 1)
		fixture.AssertNoKey(t, db, "s", "inner")
	}, testdb.AbortOnError)
}
