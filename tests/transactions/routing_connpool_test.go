package transactions

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Statements that a callback sends through Statement.ConnPool are rolled back with the handler, at any position in the
// callback chain.
func TestCallbackWritesOnConnPoolRollBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, prepared := range []bool{false, true} {
			for _, skip := range []bool{false, true} {
				for _, cached := range []bool{false, true} {
					db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{PrepareStmt: prepared, SkipDefaultTransaction: skip}})
					sent := 0
					audit := func(place string) func(*gorm.DB) {
						return func(db *gorm.DB) {
							isEmpty := db.Statement.Table == "" && db.Statement.SQL.String() == ""
							if db.Statement.Table == "orders" || isEmpty {
								sent++
								_, err := db.Statement.ConnPool.ExecContext(db.Statement.Context, fixture.RawOrderInsert.Of(t), place)
								_ = db.AddError(err)
							}
						}
					}
					c := db.Callback()
					fixture.RequireNoError(t, errors.Join(
						c.Create().Before("gorm:begin_transaction").Register("audit:1", audit("audit")),
						c.Create().Before("gorm:create").Register("audit:2", audit("audit")),
						c.Create().After("gorm:create").Register("audit:3", audit("audit")),
						c.Create().Register("audit:4", audit("audit")),
						c.Query().Before("gorm:query").Register("audit:5", audit("audit")),
						c.Query().After("gorm:query").Register("audit:6", audit("audit")),
					))
					use := func(db *gorm.DB) error { return errors.Join(fixture.WriteOrder(db), db.Take(&fixture.Order{}).Error) }
					if cached {
						fixture.RequireNoError(t, use(db))
					}
					before := fixture.QueryValue[int64](t, db, "SELECT count(*) FROM orders WHERE event = 'audit'")
					for how, handle := range globalHandles {
						sent = 0
						_, err := idempotency.Do(db, "s", how, nil, func(tx *gorm.DB) error {
							fixture.RequireNoError(t, errors.Join(use(tx), use(handle(db, tx)), handle(db, tx).Transaction(use)))
							return fixture.ErrRollback
						})
						fixture.RequireError(t, err, fixture.ErrRollback)
						if left := fixture.QueryValue[int64](t, db, "SELECT count(*) FROM orders WHERE event = 'audit'") - before; left != 0 || sent != 18 {
							t.Errorf("PrepareStmt %t, SkipDefaultTransaction %t, cached %t, %s: got %d rows sent and %d committed, want 18 and 0",
								prepared, skip, cached, how, sent, left)
						}
					}
					// GORM's statement cache must not retain a handler's statements.
					fixture.RequireNoError(t, errors.Join(use(db), db.Transaction(use)))
				}
			}
		}
	})
}

// Methods of *sql.DB that GORM itself does not call also run in the handler's transaction.
func TestSQLDBMethodsOfConnPoolJoinHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		const insert = "INSERT INTO orders (event) VALUES ('e')"
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			pool := db.ConnPool.(interface {
				Begin() (*sql.Tx, error)
				Conn(ctx context.Context) (*sql.Conn, error)
				Exec(query string, args ...any) (sql.Result, error)
				Prepare(query string) (*sql.Stmt, error)
			})
			begun, err := pool.Begin()
			fixture.RequireNoError(t, err)
			_, err = begun.Exec(insert)
			fixture.RequireNoError(t, errors.Join(err, begun.Commit()))
			conn, err := pool.Conn(tx.Statement.Context)
			fixture.RequireNoError(t, err)
			_, err = conn.ExecContext(t.Context(), insert)
			fixture.RequireNoError(t, errors.Join(err, conn.Close()))
			_, err = pool.Exec(insert)
			fixture.RequireNoError(t, err)
			stmt, err := pool.Prepare(insert)
			fixture.RequireNoError(t, err)
			_, err = stmt.Exec()
			fixture.RequireNoError(t, errors.Join(err, stmt.Close()))
			fixture.AssertOrderCount(t, tx, "e", 4)
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

// Using a handle's prepared statement cache directly would bypass the handler's transaction, so the first use is
// rejected.
func TestDirectUseOfStatementCacheIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{PrepareStmt: true}})
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			_, _ = db.Statement.ConnPool.ExecContext(tx.Statement.Context, "INSERT INTO orders (event) VALUES ('e')")
			return nil
		})
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.RequireRolledBack(t, db, err)
	})
}

// GORM's prepared statement cache must not retain a handler's statements, because other callers could not use them.
func TestStatementCacheRetainsNoHandlerStatements(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{GORM: gorm.Config{PrepareStmt: true}})
		use := func(tx *gorm.DB) error {
			_, err := tx.Statement.ConnPool.ExecContext(tx.Statement.Context, "INSERT INTO orders (event) VALUES ('e')")
			return err
		}
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error { return db.Transaction(use) })
		t.Logf("in a handler: %v", err)
		fixture.RequireNoError(t, db.Transaction(use))
	})
}
