package transactions

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// forbiddenStatements are statements that a handler must not run. db is a handle on the handler's database, and other
// is a handle on a different one.
var forbiddenStatements = []struct {
	name, operation, table string
	run                    func(db, other *gorm.DB) error
}{
	// Statements that would end the transaction, or change which key table is used.
	{name: "ROLLBACK", operation: "raw", run: func(db, _ *gorm.DB) error { return db.Exec("ROLLBACK").Error }},
	{
		name:      "COMMIT with Raw",
		operation: "row",
		run:       func(db, _ *gorm.DB) error { return db.Raw("COMMIT").Scan(&[]int{}).Error },
	},
	{
		name:      "COMMIT in a transaction",
		operation: "raw",
		run: func(db, _ *gorm.DB) error {
			return db.Transaction(func(tx *gorm.DB) error { return tx.Exec("COMMIT").Error })
		},
	},
	{
		name:      "search path for the next event",
		operation: "raw",
		run:       func(db, _ *gorm.DB) error { return db.Exec("SET search_path TO public").Error },
	},
	{
		name:      "set_config",
		operation: "raw",
		run: func(db, _ *gorm.DB) error {
			return db.Exec("SELECT set_config('search_path', ?, false)", "public").Error
		},
	},
	{
		name:      "set_config with parameters",
		operation: "row",
		run: func(db, _ *gorm.DB) error {
			return db.Raw("SELECT set_config(?, ?, ?)", "search_path", "public", false).Scan(new(string)).Error
		},
	},
	{name: "USE", operation: "raw", run: func(db, _ *gorm.DB) error { return db.Exec("USE mysql").Error }},

	// Writes to the key table. If a handler sets no response, there is no final UPDATE to detect that its key is gone.
	{
		name:      "keys, with the model",
		operation: "delete",
		table:     "k",
		run: func(db, _ *gorm.DB) error {
			return db.Table("idempotency_keys AS k").Where("true").Delete(&idempotency.IdempotencyKey{}).Error
		},
	},
	{
		name:      "keys, with the table name",
		operation: "delete",
		table:     "idempotency_keys",
		run: func(db, _ *gorm.DB) error {
			schema := "public"
			if db.Name() != "postgres" {
				schema = db.Migrator().CurrentDatabase()
			}
			return db.Table(schema + ".idempotency_keys").Where("true").Delete(map[string]any{}).Error
		},
	},
	{
		name:      "keys, with raw SQL",
		operation: "raw",
		table:     "idempotency_keys",
		run:       func(db, _ *gorm.DB) error { return db.Exec("DELETE FROM idempotency_keys").Error },
	},

	// Writes that would not be rolled back with the handler.
	{name: "Create", operation: "create", table: "orders", run: func(_, other *gorm.DB) error { return writeOrderFromTest(other) }},
	{
		name:      "Update",
		operation: "update",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Model(&fixture.Order{ID: 1000}).Update("event", "e").Error },
	},
	{
		name:      "Delete",
		operation: "delete",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Delete(&fixture.Order{ID: 1000}).Error },
	},
	{
		name:      "Exec",
		operation: "raw",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Exec("DELETE FROM orders").Error },
	},
	{
		name:      "Raw",
		operation: "row",
		table:     "orders",
		run: func(_, other *gorm.DB) error {
			return other.Raw("INSERT INTO orders (event) VALUES ('e') RETURNING id").Scan(new(int)).Error
		},
	},
	{
		name:      "locking read",
		operation: "query",
		table:     "orders",
		run: func(_, other *gorm.DB) error {
			return other.Clauses(clause.Locking{Strength: "UPDATE"}).Find(&[]fixture.Order{}).Error
		},
	},
	{
		name:      "transaction",
		operation: "create",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Transaction(writeOrderFromTest) },
	},
	{
		name:      "the same key",
		operation: "idempotent",
		table:     "idempotency_keys",
		run: func(_, other *gorm.DB) error {
			_, err := idempotency.Do(other, "s", "e", nil, fixture.WriteOrder)
			return err
		},
	},
	{
		name:      "another key in a transaction",
		operation: "idempotent",
		table:     "idempotency_keys",
		run: func(db, other *gorm.DB) error {
			return other.Transaction(func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx.WithContext(db.Statement.Context), "s", "another", nil, fixture.WriteOrder)
				return err
			})
		},
	},
	{
		name:      "forgetting a key",
		operation: "idempotent",
		table:     "idempotency_keys",
		run: func(db, other *gorm.DB) error {
			return idempotency.Forget(db.Statement.Context, other, "s", "another")
		},
	},
}

// A forbidden statement is rejected with an error that names the operation, the table and the call site. Nothing is
// committed, even if the handler ignores the error and returns nil.
func TestRejectedStatementFailsDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		other := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, other, "INSERT INTO orders (id, event) VALUES (1000, 'before')")
		needs := map[string][]testdb.Capability{
			"search path for the next event": {testdb.PostgreSQL},
			"set_config":                     {testdb.PostgreSQL},
			"set_config with parameters":     {testdb.PostgreSQL},
			"USE":                            {testdb.MySQL},
			"locking read":                   {testdb.RowLocks},
		}
		for _, statement := range forbiddenStatements {
			if !testdb.Of(t).Has(needs[statement.name]...) {
				continue
			}
			for which, handle := range handlerHandles() {
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
					fixture.RequireNoError(t, fixture.WriteOrder(tx))
					handle := handle(db, tx)
					_ = statement.run(handle, other.WithContext(handle.Statement.Context))
					_ = fixture.WriteOrder(handle) // The handler continues after the error.
					return nil
				})
				var rejected *idempotency.RefusedError
				if !errors.As(err, &rejected) || !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("%s, %s: got %v, want ErrRefused", statement.name, which, err)
					continue
				}
				namesStatement := rejected.Operation == statement.operation && rejected.Table == statement.table
				namesKey := rejected.Source == "s" && rejected.EventID == "e"
				namesCaller := strings.Contains(rejected.Caller, "_test.go:") && strings.Contains(err.Error(), rejected.Caller)
				if !namesStatement || !namesKey || !namesCaller {
					t.Errorf("%s, %s: got %+v, want operation %q and table %q, with the key and the call site",
						statement.name, which, rejected, statement.operation, statement.table)
				}
				fixture.AssertNoKey(t, db, "s", "e")
			}
		}
		fixture.AssertOrderCount(t, db, "e", 0)
		var got []string
		fixture.RequireNoError(t, other.Model(&fixture.Order{}).Pluck("event", &got).Error)
		if !slices.Equal(got, []string{"before"}) {
			t.Errorf("got orders %s in the other database, want [before]", got)
		}
		fixture.RequirePoolIdle(t, db)
		fixture.RequirePoolIdle(t, other)
	})
}

// If Config.Table names a schema, an application can have a table or a column with the key table's name, and can set
// its search path.
func TestSameTableNameInAnotherSchemaIsWritable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "CREATE SCHEMA lib")
		fixture.MustExec(t, db, "ALTER TABLE idempotency_keys SET SCHEMA lib")
		fixture.MustExec(t, db, "CREATE TABLE idempotency_keys (id int, idempotency_keys int)")
		db = fixture.OpenDB(t, fixture.DBOptions{Dialector: db.Dialector, Config: idempotency.Config{Table: "lib.idempotency_keys"}})
		for which, handle := range globalHandles {
			for n, statement := range []func(db *gorm.DB) error{
				func(db *gorm.DB) error { return db.Exec("INSERT INTO idempotency_keys VALUES (1, 1)").Error },
				func(db *gorm.DB) error {
					return db.Exec("UPDATE public.idempotency_keys SET idempotency_keys = 3").Error
				},
				func(db *gorm.DB) error {
					return db.Table("idempotency_keys").Where("id = 1").Update("idempotency_keys", 4).Error
				},
				func(db *gorm.DB) error { return db.Exec("SET search_path TO public").Error },
				func(db *gorm.DB) error { return db.Exec("SELECT set_config('search_path', 'public', false)").Error },
			} {
				_, err := idempotency.Do(db, "s", fmt.Sprint(which, n), nil, func(tx *gorm.DB) error {
					return statement(handle(db, tx))
				})
				fixture.RequireNoError(t, err)
			}
			for n, statement := range []string{
				"DELETE FROM lib.idempotency_keys",
				"WITH x AS (DELETE FROM ONLY \"lib\".idempotency_keys) SELECT 1",
				"TRUNCATE orders, lib.idempotency_keys",
			} {
				_, err := idempotency.Do(db, "s", fmt.Sprint("keys", n), nil, func(tx *gorm.DB) error {
					return handle(db, tx).Exec(statement).Error
				})
				fixture.RequireError(t, err, idempotency.ErrRefused)
			}
		}
	}, testdb.PostgreSQL)
}

// A handler can read from any database.
func TestHandlerReadsAnotherDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		other := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, other, "INSERT INTO orders (event) VALUES ('there')")
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			other := other.WithContext(ctx)
			_, missing := idempotency.Lookup(ctx, other, "s", "e")
			fixture.RequireError(t, missing, idempotency.ErrKeyNotFound)
			other.ToSQL(func(db *gorm.DB) *gorm.DB { return db.Create(&fixture.Order{}) })
			return errors.Join(
				idempotency.CheckSchema(ctx, other), tx.Find(&[]idempotency.IdempotencyKey{}).Error,
				other.Raw("SELECT event FROM orders").Scan(new(string)).Error,
				other.Transaction(func(tx *gorm.DB) error {
					// The nested transaction sets a savepoint.
					return tx.Transaction(func(tx *gorm.DB) error { return tx.Where("event = 'there'").Take(&fixture.Order{}).Error })
				}),
				other.WithContext(context.Background()).Take(&fixture.Order{}).Error,
			)
		})
		fixture.RequireNoError(t, err)
	})
}
