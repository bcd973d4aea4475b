package transactions

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

var sleepFunction = fixture.PerDatabase[string]{Postgres: "pg_sleep", MySQL: "SLEEP"}

// partialFailures are handlers in which some of the work fails or is rolled back. db is the application's global
// handle.
var partialFailures = map[string]struct {
	handler func(t *testing.T, db, tx *gorm.DB) error
	// orders is the number of orders that are committed.
	orders int64
	// err is a substring of the delivery's error, if the whole handler must be rolled back.
	err   string
	needs testdb.Capability
}{
	// Failures that can be rolled back individually.
	"rows that fail after the last one read": {
		needs:  testdb.Server,
		orders: 2,
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			fixture.RequireNoError(t, fixture.WriteOrder(db))
			rows, err := db.Raw("SELECT 9223372036854775805 + n FROM numbers").Rows() // The third row overflows.
			fixture.RequireNoError(t, err)
			if !rows.Next() || rows.Close() == nil {
				t.Error("want a first row, and then an error from Close")
			}
			return fixture.WriteOrder(db)
		},
	},
	"rows that are left open": {
		orders: 2,
		handler: func(_ *testing.T, db, tx *gorm.DB) error {
			for _, handle := range []*gorm.DB{tx, db} {
				rows, err := handle.Raw("SELECT n FROM numbers").Rows()
				if err != nil || !rows.Next() {
					return fmt.Errorf("no row: %w", err)
				}
				if err := fixture.WriteOrder(tx); err != nil {
					return err
				}
			}
			return nil
		},
	},
	"transaction around another handler": {handler: func(t *testing.T, db, _ *gorm.DB) error {
		t.Helper()
		fixture.RequireError(t, db.Transaction(func(tx *gorm.DB) error {
			_, err := idempotency.Do(tx, "s", "inner", nil, fixture.WriteOrder)
			return errors.Join(err, fixture.ErrRollback)
		}), fixture.ErrRollback)
		fixture.AssertNoKey(t, db, "s", "inner")
		return nil
	}},
	// Before v1.26.0, GORM gives all savepoints of one function the same name.
	"recursively nested transactions": {handler: func(t *testing.T, db, tx *gorm.DB) error {
		t.Helper()
		var nest func(db *gorm.DB, depth int) error
		nest = func(db *gorm.DB, depth int) error {
			return db.Transaction(func(tx *gorm.DB) error {
				if err := fixture.WriteOrder(tx); err != nil || depth == 0 {
					return err
				}
				return errors.Join(nest(tx, depth-1), fixture.ErrRollback)
			})
		}
		for _, handle := range []*gorm.DB{tx, db} {
			fixture.RequireError(t, nest(handle, 1), fixture.ErrRollback)
		}
		return nil
	}},
	"transaction whose context ends": {
		orders: 20,
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			for range 20 {
				ctx, cancel := context.WithCancel(tx.Statement.Context)
				ended := db.WithContext(ctx).Begin()
				fixture.RequireNoError(t, fixture.WriteOrder(ended))
				cancel() // Triggers an asynchronous rollback.
				if err := fixture.WriteOrder(db); err != nil || ended.Commit().Error == nil {
					return fmt.Errorf("the write failed (%w), or the cancelled transaction committed", err)
				}
			}
			return nil
		},
	},
	"transaction that continues after an error": {
		needs: testdb.AbortOnError,
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			if db.Transaction(func(tx *gorm.DB) error {
				fixture.RequireNoError(t, fixture.WriteOrder(tx))
				_ = tx.Exec(fixture.InvalidQuery).Error
				fixture.RequireSQLState(t, fixture.WriteOrder(tx), "25P02")
				// This rolls back to a savepoint that does not exist.
				_ = tx.Transaction(func(*gorm.DB) error { return fixture.ErrRollback })
				return nil
			}) == nil {
				t.Error("the transaction was committed after an error")
			}
			return nil
		},
	},
	"savepoint around another": {
		orders: 1,
		handler: func(_ *testing.T, db, _ *gorm.DB) error {
			return db.Transaction(func(tx *gorm.DB) error {
				return errors.Join(
					tx.SavePoint("outer").Error,
					fixture.WriteOrder(tx),
					tx.SavePoint("inner").Error,
					fixture.WriteOrder(tx),
					tx.RollbackTo("outer").Error,
					fixture.WriteOrder(tx),
				)
			})
		},
	},
	"savepoint from before other handles used the transaction": {
		orders: 1,
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			fixture.RequireNoError(t, errors.Join(tx.SavePoint("first").Error, fixture.WriteOrder(tx)))
			fixture.RequireNoError(t, db.Find(&[]fixture.Order{}).Error) // Sets a savepoint, which the next statement destroys.
			fixture.RequireNoError(t, tx.RollbackTo("first").Error)
			_ = db.Exec(fixture.DuplicateInsert).Error
			return fixture.WriteOrder(db)
		},
	},
	"transaction that is read-only": {err: "ignored a failed write", handler: func(t *testing.T, db, _ *gorm.DB) error {
		t.Helper()
		if db.Transaction(fixture.WriteOrder, &sql.TxOptions{ReadOnly: true}) == nil {
			t.Error("a read-only transaction wrote a row, want an error")
		}
		return nil
	}},
	"70 writes that fail": {
		orders: 1,
		handler: func(_ *testing.T, db, _ *gorm.DB) error {
			for range 70 {
				_ = db.Exec(fixture.DuplicateInsert).Error
			}
			return fixture.WriteOrder(db)
		},
	},
	"failed call after 60 others": {
		orders: 60,
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			for n := range 61 {
				var failure error
				if n == 60 {
					failure = fixture.ErrRollback
				}
				_, err := idempotency.Do(db, "s", fmt.Sprint(n), nil, func(tx *gorm.DB) error {
					return errors.Join(fixture.WriteOrder(tx), failure)
				})
				fixture.RequireError(t, err, failure)
			}
			return nil
		},
	},
	"write during a slow read of the handler's tx": {
		needs:  testdb.Server,
		orders: 1,
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			outside := db.WithContext(idempotency.WithoutScope(t.Context()))
			begun := fixture.PerDatabase[string]{
				Postgres: `SELECT EXISTS (SELECT FROM pg_stat_activity
			WHERE query LIKE '%slow%' AND datname = current_database() AND pid <> pg_backend_pid())`,
				MySQL: `SELECT count(*) > 0 FROM ` + fixture.ProcessList(t, outside) + `
			WHERE info LIKE '%slow%' AND db = DATABASE() AND id <> CONNECTION_ID()`,
			}.Of(t)
			ended := make(chan error, 1)
			go func() {
				ended <- tx.Table("numbers").Select("repeat('slow', 10000), " + sleepFunction.Of(t) + "(0.1)").Find(&[]map[string]any{}).Error
			}()
			// MySQL lists the read only while it runs, so a stalled poll can miss it.
			fixture.Eventually(t, "the read begins", func() bool { return len(ended) > 0 || fixture.QueryValue[bool](t, outside, begun) })
			return errors.Join(fixture.WriteOrder(db), <-ended)
		},
	},

	// Failures that roll back the whole delivery.
	"error of the handler's tx": {
		needs: testdb.AbortOnError,
		err:   "an earlier error on the handler's tx",
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			fixture.RequireNoError(t, db.Find(&[]fixture.Order{}).Error) // Sets a savepoint, which must not be used to recover from the next error.
			_ = tx.Exec("SELECT nonsense").Error
			_ = fixture.WriteOrder(db)
			_ = fixture.WriteOrder(db)
			return nil
		},
	},
	"store between an error and its rollback": {
		needs:  testdb.AbortOnError,
		orders: 1,
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			_ = tx.Transaction(func(nested *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(nested), nested.Exec(fixture.InvalidInsert).Error, fixture.WriteOrder(db))
			})
			return nil
		},
	},
	"error of the handler's tx, after a savepoint": {
		needs: testdb.AbortOnError,
		err:   "aborted by an earlier error",
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			fixture.RequireNoError(t, db.Find(&[]fixture.Order{}).Error) // Another handle uses the transaction.
			fixture.RequireNoError(t, tx.Transaction(fixture.WriteOrder))
			_ = tx.Exec("SELECT nonsense").Error
			return nil
		},
	},
	"rows left open on the underlying connection": {
		needs:  testdb.PostgreSQL,
		orders: 1,
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			rows, err := tx.Statement.ConnPool.QueryContext(t.Context(), fixture.LargeQuery)
			fixture.RequireNoError(t, err)
			defer rows.Close()
			_ = fixture.WriteOrder(db)
			return rows.Err()
		},
	},
	"statement that runs into its deadline": {
		needs:   testdb.PostgreSQL,
		err:     "the connection was lost",
		handler: ignoreStatementDeadline,
	},
	"statement whose deadline ends the transaction": {
		needs:   testdb.MySQL,
		err:     "the database rolled it back",
		handler: ignoreStatementDeadline,
	},
	"rollback after 60 writes": {
		needs: testdb.PostgreSQL,
		err:   "60 writes",
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			for range 60 {
				fixture.RequireNoError(t, fixture.WriteOrder(db))
			}
			_ = db.Transaction(func(tx *gorm.DB) error { return errors.Join(fixture.WriteOrder(tx), fixture.ErrRollback) })
			return nil
		},
	},
	"failed write after 60 others": {
		needs: testdb.AbortOnError,
		err:   "60 writes",
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			for range 59 {
				fixture.RequireNoError(t, fixture.WriteOrder(db))
			}
			first := db.Begin()
			fixture.RequireNoError(t, errors.Join(fixture.WriteOrder(first), fixture.WriteOrder(db)))
			_ = first.Exec(fixture.InvalidInsert).Error // Its savepoint predates the other handle's write.
			_ = first.Rollback().Error
			return nil
		},
	},
	"rollback across another handle's write": {
		err: "discarded writes made through other handles",
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			first := db.Begin()
			fixture.RequireNoError(t, errors.Join(fixture.WriteOrder(first), fixture.WriteOrder(db), fixture.WriteOrder(first)))
			_ = first.Rollback().Error
			return nil
		},
	},
	"rollback across a write to a log table": {
		err: "partial_rollback_test.go:",
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			_ = db.Transaction(func(tx *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(tx), db.Create(&fixture.Order{Event: "log"}).Error, fixture.ErrRollback)
			})
			return nil
		},
	},
	"rollback on tx across a store's write": {
		err: "make that write through the transaction's own handle",
		handler: func(t *testing.T, db, tx *gorm.DB) error {
			t.Helper()
			_ = tx.Transaction(func(nested *gorm.DB) error {
				return errors.Join(fixture.WriteOrder(nested), fixture.WriteOrder(db), fixture.ErrRollback)
			})
			return nil
		},
	},
	"rollback across another handle's write, after many writes": {
		err: "discarded writes made through other handles",
		handler: func(t *testing.T, db, _ *gorm.DB) error {
			t.Helper()
			for range 59 { // Later writers are tracked for the 60th write too.
				fixture.RequireNoError(t, fixture.WriteOrder(db))
			}
			first := db.Begin()
			second := db.Begin()
			fixture.RequireNoError(t, errors.Join(fixture.WriteOrder(first), second.SavePoint("mine").Error, fixture.WriteOrder(first), fixture.WriteOrder(db)))
			_ = first.Rollback().Error
			_ = second.Commit().Error
			return nil
		},
	},
	"COMMIT through database/sql": {
		err: "COMMIT is not allowed inside a handler",
		handler: func(_ *testing.T, db, _ *gorm.DB) error {
			tx, err := idempotency.Tx(db)
			_, _ = tx.Exec("COMMIT")
			return err
		},
	},
	"Rollback of the handler's own transaction": {
		err: "its own transaction",
		handler: func(_ *testing.T, db, tx *gorm.DB) error {
			own, err := idempotency.Tx(db)
			err = errors.Join(err, fixture.WriteOrder(tx))
			_ = own.Rollback()
			return err
		},
	},
	"transaction that is left open": {
		err:     "still open",
		handler: func(_ *testing.T, db, _ *gorm.DB) error { return fixture.WriteOrder(db.Begin()) },
	},
	"another isolation level": {
		needs: testdb.IsolationLevels,
		err:   "isolation level",
		handler: func(_ *testing.T, db, _ *gorm.DB) error {
			_ = db.Transaction(fixture.WriteOrder, &sql.TxOptions{Isolation: sql.LevelSerializable})
			return nil
		},
	},
}

// ignoreStatementDeadline continues after a write has exceeded its own deadline. The deadline passes while the write
// waits for a row lock in the server.
func ignoreStatementDeadline(t *testing.T, db, tx *gorm.DB) error {
	t.Helper()
	fixture.RequireNoError(t, fixture.WriteOrder(db))
	outside := db.WithContext(idempotency.WithoutScope(t.Context()))
	locker := outside.Begin()
	defer locker.Rollback()
	fixture.MustExec(t, locker, "DELETE FROM numbers")

	const blockedWrite = "UPDATE numbers SET n = 0"
	countBlocked := fixture.PerDatabase[string]{
		Postgres: "SELECT count(*) FROM pg_stat_activity WHERE query = ? AND datname = current_database() AND wait_event_type = 'Lock'",
		MySQL:    "SELECT count(*) FROM " + fixture.ProcessList(t, outside) + " WHERE info = ? AND db = DATABASE()",
	}.Of(t)
	ctx := manualDeadline{Context: tx.Statement.Context, done: make(chan struct{})}
	go func() {
		defer close(ctx.done)
		fixture.Eventually(t, "the write is blocked", func() bool { return fixture.QueryValue[int](t, outside, countBlocked, blockedWrite) > 0 })
	}()
	_ = db.WithContext(ctx).Exec(blockedWrite).Error
	<-ctx.done
	_ = fixture.WriteOrder(db)
	return nil
}

// A failed part of a handler is rolled back individually, as it would be outside a handler. If that is impossible, the
// delivery fails, even if the handler ignores the error and returns nil.
func TestPartialRollbackInsideHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, part := range partialFailures {
			if part.needs != "" && !testdb.Of(t).Has(part.needs) {
				continue
			}
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				fixture.MustExec(t, db, "CREATE TABLE numbers (n int)")
				fixture.MustExec(t, db, "INSERT INTO numbers VALUES (1), (2), (3), (4), (5)")
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error { return part.handler(t, fixture.GlobalHandle(db, tx), tx) })
				if part.err == "" {
					fixture.RequireNoError(t, err)
					fixture.AssertOrderCount(t, db, "e", part.orders)
					return
				}
				if err == nil || !strings.Contains(err.Error(), part.err) {
					t.Errorf("got error %v, want one that contains %q", err, part.err)
				}
				fixture.RequireRolledBack(t, db, err)
			})
		}
	})
}

// The manual recommends a second call for storing a rejection after a store has written through its own handle.
func TestSecondCallStoresARejection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for id, handle := range globalHandles {
			writeAndReject := func(tx *gorm.DB) error {
				fixture.RequireNoError(t, fixture.WriteOrder(handle(db, tx)))
				return fixture.ErrRollback
			}
			_, err := idempotency.Do(db, "s", id, nil, writeAndReject)
			fixture.RequireError(t, err, fixture.ErrRollback)
			_, err = idempotency.Do(db, "s", id, nil, func(tx *gorm.DB) error {
				return idempotency.Respond(tx, http.StatusUnprocessableEntity, "rejected")
			})
			fixture.RequireNoError(t, err)

			duplicate, err := idempotency.Do(db, "s", id, nil, writeAndReject)
			fixture.RequireNoError(t, err)
			if duplicate.Status != http.StatusUnprocessableEntity {
				t.Errorf("%s: got status %d for a duplicate, want 422", id, duplicate.Status)
			}
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertListedFailures(t, db)
	})
}

// A savepoint is reused until something has been written, so reads need no new one.
func TestSavepointsOfOtherHandles(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, trace := fixture.OpenTraced(t, fixture.DBOptions{})
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
			trace.Drain()
			for _, statement := range []string{
				"DELETE FROM orders",
				"TABLE orders",
				"TABLE orders",
				"DELETE FROM orders",
				"DELETE FROM orders",
			} {
				fixture.RequireNoError(t, db.Exec(statement).Error)
			}
			trace.AssertSteps(t, "SAVEPOINT idempotency_1", "DELETE FROM orders", "RELEASE SAVEPOINT idempotency_1; SAVEPOINT idempotency_1",
				"TABLE orders", "TABLE orders", "DELETE FROM orders", "RELEASE SAVEPOINT idempotency_1; SAVEPOINT idempotency_1", "DELETE FROM orders")
			return nil
		})
		fixture.RequireNoError(t, err)
	}, testdb.AbortOnError, testdb.GoroutineFallback)
}

// This is the remedy of docs/reference/transactions.md.
func TestDeferredConstraintIsCheckedByNameInEachTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE TABLE items (parent bigint CONSTRAINT has_order REFERENCES orders DEFERRABLE INITIALLY DEFERRED)")
		store := func(db *gorm.DB, parent, id int) error {
			return db.Transaction(func(tx *gorm.DB) error {
				fixture.MustExec(t, tx, "INSERT INTO items VALUES (?)", parent)
				fixture.MustExec(t, tx, "INSERT INTO orders VALUES (?, 'e')", id)
				if err := tx.Exec("SET CONSTRAINTS has_order IMMEDIATE").Error; err != nil {
					return err
				}
				return tx.Exec("SET CONSTRAINTS has_order DEFERRED").Error
			})
		}
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			own := db.WithContext(tx.Statement.Context)
			fixture.RequireNoError(t, store(own, 1, 1))
			fixture.RequireSQLState(t, store(own, 99, 2), "23503")
			return store(own, 3, 3)
		}))
		fixture.RequireNoError(t, store(db, 4, 4))
		fixture.AssertOrderCount(t, db, "e", 3)
	}, testdb.PostgreSQL)
}
