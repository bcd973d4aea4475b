package tests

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
)

// forbiddenStatements are statements that a handler must not make, by a handle on its database and by one on another.
var forbiddenStatements = []struct {
	name, operation, table string
	run                    func(db, other *gorm.DB) error
}{
	// What would end the transaction, or change where keys are looked for.
	{name: "ROLLBACK", operation: "raw", run: func(db, _ *gorm.DB) error { return db.Exec("ROLLBACK").Error }},
	{
		name:      "COMMIT by Raw",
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

	// Writes to the table of keys. A handler that answers nothing has no completion that would notice that its key is
	// gone.
	{
		name:      "keys, by the model",
		operation: "delete",
		table:     "k",
		run: func(db, _ *gorm.DB) error {
			return db.Table("idempotency_keys AS k").Where("true").Delete(&idempotency.IdempotencyKey{}).Error
		},
	},
	{
		name:      "keys, by the table",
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
		name:      "keys, by SQL",
		operation: "raw",
		table:     "idempotency_keys",
		run:       func(db, _ *gorm.DB) error { return db.Exec("DELETE FROM idempotency_keys").Error },
	},

	// Writes that would not be undone with the handler.
	{name: "Create", operation: "create", table: "orders", run: func(_, other *gorm.DB) error { return writeOrder(other) }},
	{
		name:      "Update",
		operation: "update",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Model(&order{ID: 1000}).Update("event", "e").Error },
	},
	{
		name:      "Delete",
		operation: "delete",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Delete(&order{ID: 1000}).Error },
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
			return other.Clauses(clause.Locking{Strength: "UPDATE"}).Find(&[]order{}).Error
		},
	},
	{
		name:      "transaction",
		operation: "create",
		table:     "orders",
		run:       func(_, other *gorm.DB) error { return other.Transaction(writeOrder) },
	},
	{
		name:      "the same key",
		operation: "idempotent",
		table:     "idempotency_keys",
		run: func(_, other *gorm.DB) error {
			_, err := idempotency.Do(other, "s", "e", nil, writeOrder)
			return err
		},
	},
	{
		name:      "another key in a transaction",
		operation: "idempotent",
		table:     "idempotency_keys",
		run: func(db, other *gorm.DB) error {
			return other.Transaction(func(tx *gorm.DB) error {
				_, err := idempotency.Do(tx.WithContext(db.Statement.Context), "s", "another", nil, writeOrder)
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

// What a handler must not do is refused, with an error that names the operation, the table and the line. Nothing of the
// event is written then, also if the handler drops the error and returns nil.
func TestRejectedStatementFailsDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		other := openDB(t, dbOptions{})
		mustExec(t, other, "INSERT INTO orders (id, event) VALUES (1000, 'before')")
		needs := map[string][]testdb.Capability{
			"search path for the next event": {testdb.PostgreSQL},
			"locking read":                   {testdb.RowLocks},
		}
		for _, statement := range forbiddenStatements {
			if !testdb.Of(t).Has(needs[statement.name]...) {
				continue
			}
			for which, handle := range map[string]func(db, tx *gorm.DB) *gorm.DB{
				"handler's context": globalHandles["handler's context"],
				"no context":        globalHandles["no context"],
				"tx":                func(_, tx *gorm.DB) *gorm.DB { return tx },
			} {
				_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
					requireNoError(t, writeOrder(tx))
					handle := handle(db, tx)
					_ = statement.run(handle, other.WithContext(handle.Statement.Context))
					_ = writeOrder(handle) // it goes on
					return nil
				})
				var rejected *idempotency.RefusedError
				if !errors.As(err, &rejected) || !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("%s, %s: got %v, want ErrRefused", statement.name, which, err)
					continue
				}
				if rejected.Operation != statement.operation || rejected.Table != statement.table || rejected.Source != "s" || rejected.EventID != "e" ||
					!strings.Contains(rejected.Caller, "_test.go:") || !strings.Contains(err.Error(), rejected.Caller) {
					t.Errorf("%s, %s: got %+v", statement.name, which, rejected)
				}
				assertNoKey(t, db, "s", "e")
			}
		}
		assertOrderCount(t, db, "e", 0)
		var got []string
		requireNoError(t, other.Model(&order{}).Pluck("event", &got).Error)
		if !slices.Equal(got, []string{"before"}) {
			t.Errorf("the other database has the orders %s", got)
		}
		requirePoolIdle(t, db)
		requirePoolIdle(t, other)
	})
}

// An application may have a table or a column that is called like the table of keys, and a search path, where
// Config.Table names a schema.
func TestSameTableNameInAnotherSchemaIsWritable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		mustExec(t, db, "CREATE SCHEMA lib")
		mustExec(t, db, "ALTER TABLE idempotency_keys SET SCHEMA lib")
		mustExec(t, db, "CREATE TABLE idempotency_keys (id int, idempotency_keys int)")
		db = openDB(t, dbOptions{dialector: db.Dialector, config: idempotency.Config{Table: "lib.idempotency_keys"}})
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
			} {
				_, err := idempotency.Do(db, "s", fmt.Sprint(which, n), nil, func(tx *gorm.DB) error { return statement(handle(db, tx)) })
				requireNoError(t, err)
			}
			for n, statement := range []string{"DELETE FROM lib.idempotency_keys", "WITH x AS (DELETE FROM ONLY \"lib\".idempotency_keys) SELECT 1", "TRUNCATE orders, lib.idempotency_keys"} {
				_, err := idempotency.Do(db, "s", fmt.Sprint("keys", n), nil, func(tx *gorm.DB) error { return handle(db, tx).Exec(statement).Error })
				requireError(t, err, idempotency.ErrRefused)
			}
		}
	}, testdb.PostgreSQL)
}

// A handler may read anywhere.
func TestHandlerReadsAnotherDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		other := openDB(t, dbOptions{})
		mustExec(t, other, "INSERT INTO orders (event) VALUES ('there')")
		_, err := idempotency.Do(db, "s", "e", nil, func(tx *gorm.DB) error {
			ctx := tx.Statement.Context
			other := other.WithContext(ctx)
			_, missing := idempotency.Lookup(ctx, other, "s", "e")
			requireError(t, missing, idempotency.ErrKeyNotFound)
			other.ToSQL(func(db *gorm.DB) *gorm.DB { return db.Create(&order{}) })
			return errors.Join(
				idempotency.CheckSchema(ctx, other), tx.Find(&[]idempotency.IdempotencyKey{}).Error,
				other.Raw("SELECT event FROM orders").Scan(new(string)).Error,
				other.Transaction(func(tx *gorm.DB) error {
					return tx.Transaction(func(tx *gorm.DB) error { return tx.Where("event = 'there'").Take(&order{}).Error }) // behind a savepoint
				}),
				other.WithContext(context.Background()).Take(&order{}).Error,
			)
		})
		requireNoError(t, err)
	})
}
