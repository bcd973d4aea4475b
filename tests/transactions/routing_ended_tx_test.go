package transactions

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// unnoticedContext ends without closing its Done channel. It prolongs the moment in which a transaction's context has ended,
// but the goroutine of database/sql that rolls the transaction back has not run yet.
type unnoticedContext struct {
	context.Context

	cancelled atomic.Bool
}

func (c *unnoticedContext) Err() error {
	if c.cancelled.Load() {
		return context.Canceled
	}
	return nil
}

func withUnnoticedCancel(parent context.Context) (context.Context, context.CancelFunc) {
	ctx := &unnoticedContext{Context: parent}
	return ctx, func() { ctx.cancelled.Store(true) }
}

// Each step cancels a store's transaction, and then writes in it with a context that has not ended. The handler treats the
// step as optional.
func TestCancelledTransactionOfAStoreAdmitsNoWrite(t *testing.T) {
	t.Parallel()
	steps := map[string]func(tx *gorm.DB, cancel func()) error{
		"statement": func(tx *gorm.DB, cancel func()) error {
			cancel()
			return fixture.WriteOrder(tx)
		},
		"nested transaction": func(tx *gorm.DB, cancel func()) error {
			cancel()
			return tx.Transaction(fixture.WriteOrder)
		},
		"Tx": func(tx *gorm.DB, cancel func()) error {
			raw, err := idempotency.Tx(tx)
			fixture.AssertNoError(t, err)
			cancel()
			_, err = raw.ExecContext(t.Context(), "INSERT INTO orders (event) VALUES ('e')")
			return err
		},
		"call": func(tx *gorm.DB, cancel func()) error {
			cancel()
			return fixture.ViaDo(tx, "inner", fixture.WriteOrder)
		},
		"during a call": func(tx *gorm.DB, cancel func()) error {
			return fixture.ViaDo(tx, "inner", func(inner *gorm.DB) error {
				cancel()
				return fixture.WriteOrder(inner)
			})
		},
		"during a careless call": func(tx *gorm.DB, cancel func()) error {
			return fixture.ViaDo(tx, "inner", func(inner *gorm.DB) error {
				cancel()
				_ = fixture.WriteOrder(inner)
				return nil
			})
		},
	}
	cancellations := map[string]func(context.Context) (context.Context, context.CancelFunc){
		"cancelled": context.WithCancel,
		"unnoticed": withUnnoticedCancel,
	}
	testdb.Each(t, func(t *testing.T) {
		for stepName, step := range steps {
			t.Run(stepName, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				for name, withCancel := range cancellations {
					fixture.RequireNoError(t, fixture.ViaDo(db, name, func(handlerTx *gorm.DB) error {
						ctx, cancel := withCancel(handlerTx.Statement.Context)
						defer cancel()
						err := db.WithContext(ctx).Transaction(func(tx *gorm.DB) error {
							fixture.AssertNoError(t, fixture.WriteOrder(tx))
							stepErr := step(tx.WithContext(context.Background()), cancel)
							if stepErr == nil {
								t.Errorf("%s: the step has succeeded", name)
							}
							return stepErr
						})
						if err == nil {
							t.Errorf("%s: the store's transaction has succeeded", name)
						}
						return fixture.InsertOrder(handlerTx, name)
					}))
					fixture.AssertOrderCount(t, db, name, 1)
					fixture.AssertOrderCount(t, db, "e", 0)
					fixture.AssertNoKey(t, db, "s", "inner")
				}
			})
		}
	})
}

func TestCallOnAnEndedTransactionOfAStoreFails(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for name, end := range map[string]func(*gorm.DB) *gorm.DB{"committed": (*gorm.DB).Commit, "rolled back": (*gorm.DB).Rollback} {
			fixture.RequireNoError(t, fixture.ViaDo(db, name, func(handlerTx *gorm.DB) error {
				tx := fixture.GlobalHandle(db, handlerTx).Begin()
				fixture.AssertNoError(t, errors.Join(tx.Error, end(tx).Error))
				fixture.AssertError(t, fixture.ViaDo(tx, "inner", fixture.MustNotRun(t)), sql.ErrTxDone)
				return nil
			}))
			fixture.AssertNoKey(t, db, "s", "inner")
		}
	})
}

// On tx, a store's transaction is one of GORM's savepoints, which it rolls back with that transaction's context.
func TestCancelledTransactionOnTheHandlersTxRollsBack(t *testing.T) {
	t.Parallel()
	entries := maps.Clone(fixture.EntryPoints)
	entries["Handler"] = fixture.ViaRetryingHandler // If the provider has left, the cancellation fails the whole delivery.
	testdb.Each(t, func(t *testing.T) {
		for name, enter := range entries {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				db := fixture.OpenDB(t, fixture.DBOptions{})
				fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
					ctx, cancel := context.WithCancel(tx.Statement.Context)
					defer cancel()
					chain := tx.WithContext(ctx).Table("orders")
					err := chain.Transaction(func(tx *gorm.DB) error {
						fixture.AssertNoError(t, fixture.WriteOrder(tx))
						cancel()
						return ctx.Err()
					})
					fixture.AssertError(t, err, context.Canceled)
					fixture.AssertError(t, chain.Find(&[]fixture.Order{}).Error, context.Canceled)
					return fixture.InsertOrder(tx, "kept")
				}))
				fixture.AssertOrderCount(t, db, "e", 0)
				fixture.AssertOrderCount(t, db, "kept", 1)
			})
		}
	})
}

// A store without the handler's context does not notice by itself that the transaction has ended.
func TestStoreErrorNamesTheEndOfTheTransaction(t *testing.T) {
	t.Parallel()
	beginnings := map[string]func(t testing.TB, db, tx *gorm.DB){
		"first use": func(testing.TB, *gorm.DB, *gorm.DB) {},
		"later use": readThroughStore,
	}
	fixture.EachOf(t, []string{"Do", "joined", "nested", "DoBatch"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		for event, begin := range beginnings {
			ctx, cancel := context.WithCancel(t.Context())
			err := enter(db.WithContext(ctx), event, func(tx *gorm.DB) error {
				begin(t, db, tx)
				cancel()
				fixture.RequirePoolIdle(t, db) // database/sql rolls back in the background.
				err := fixture.WriteOrder(db.WithContext(context.WithoutCancel(tx.Statement.Context)))
				assertNamesEndedTransaction(t, err, "because its context ended")
				return err
			})
			cancel()
			fixture.AssertError(t, err, context.Canceled)
		}
		fixture.AssertKeyCount(t, db, "s", 0)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

func assertNamesEndedTransaction(t *testing.T, err error, cause string) {
	t.Helper()
	fixture.AssertError(t, err, sql.ErrTxDone)
	text := fmt.Sprint(err)
	if !strings.Contains(text, "had already ended") || !strings.Contains(text, cause) {
		t.Errorf("got %q, want the end of the transaction, and %q", text, cause)
	}
	for _, falseCause := range []string{"Rows", "connection was lost", "rolled it back"} {
		if strings.Contains(text, falseCause) {
			t.Errorf("got %q, want no mention of %q", text, falseCause)
		}
	}
}
