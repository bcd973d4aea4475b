package transactions

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// A chain is a handle such as db.Table("orders"), on which GORM runs each statement in place. Whatever the plugin does to
// such a statement therefore stays in a chain that a store keeps.

// chainSettings select the callbacks in which a statement joins its handler.
var chainSettings = map[string]gorm.Config{
	"default":                {},
	"PrepareStmt":            {PrepareStmt: true},
	"SkipDefaultTransaction": {SkipDefaultTransaction: true},
}

// eachChainSetting runs a test with each of chainSettings on each database.
func eachChainSetting(t *testing.T, test func(t *testing.T, db *gorm.DB), needs ...testdb.Capability) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for name, config := range chainSettings {
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				test(t, fixture.OpenDB(t, fixture.DBOptions{GORM: config}))
			})
		}
	}, needs...)
}

const insertEvent = "INSERT INTO orders (event) VALUES (?)"

// chainWrites each insert two orders for an event. Some of them begin with a call for which GORM has no callback.
var chainWrites = map[string]func(chain *gorm.DB, event string) error{
	"Exec": func(chain *gorm.DB, event string) error {
		return errors.Join(chain.Exec(insertEvent, event).Error, chain.Exec(insertEvent, event).Error)
	},
	"Create": func(chain *gorm.DB, event string) error {
		return chain.Create([]fixture.Order{{Event: event}, {Event: event}}).Error
	},
	"session": func(chain *gorm.DB, event string) error {
		session := chain.WithContext(context.Background())
		return errors.Join(fixture.InsertOrder(session, event), fixture.InsertOrder(session, event))
	},
	"CreateInBatches": func(chain *gorm.DB, event string) error {
		return chain.CreateInBatches([]fixture.Order{{Event: event}, {Event: event}}, 1).Error
	},
	"Transaction": func(chain *gorm.DB, event string) error {
		return chain.Transaction(func(tx *gorm.DB) error {
			return errors.Join(fixture.InsertOrder(tx, event), fixture.InsertOrder(tx, event))
		})
	},
	"Connection": func(chain *gorm.DB, event string) error {
		return chain.Session(&gorm.Session{}).Connection(func(conn *gorm.DB) error {
			return errors.Join(conn.Exec(insertEvent, event).Error, conn.Exec(insertEvent, event).Error)
		})
	},
}

func countOn(chain *gorm.DB) error { return chain.Count(new(int64)).Error }

func writeInTransaction(db *gorm.DB) error { return db.Transaction(fixture.WriteOrder) }

// usedChain returns a chain that a finished handler has read from.
func usedChain(t *testing.T, db *gorm.DB, id string) *gorm.DB {
	t.Helper()
	chain := db.Table("orders")
	fixture.RequireNoError(t, fixture.ViaDo(db, id, func(*gorm.DB) error { return countOn(chain) }))
	return chain
}

func TestKeptChainWorksAfterAHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			if err := write(usedChain(t, db, name), name); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			fixture.AssertOrderCount(t, db, name, 2)
		}
		fixture.RequirePoolIdle(t, db)
	}, testdb.GoroutineFallback)
}

func TestKeptChainJoinsEachHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			for kept, result := range []error{fixture.ErrRollback, nil} {
				id := fmt.Sprint(name, kept)
				chain := usedChain(t, db, "before "+id)
				err := fixture.ViaDo(db, id, func(*gorm.DB) error {
					fixture.AssertNoError(t, write(chain, id))
					return result
				})
				fixture.AssertError(t, err, result)
				fixture.AssertOrderCount(t, db, id, int64(2*kept))
			}
		}
		fixture.RequirePoolIdle(t, db)
	}, testdb.GoroutineFallback)
}

// GORM gives such a session none of the chain's settings, as it does for the argument of a hook.
func TestSessionWithNewDBOnAKeptChainJoinsItsHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			deliver := func(id string, chain *gorm.DB) error {
				return fixture.ViaDo(db, id, func(*gorm.DB) error { return write(chain.Session(&gorm.Session{NewDB: true}), name) })
			}
			duringFailingHandler(t, db, func(chain *gorm.DB) error { return deliver("during "+name, chain) })
			fixture.AssertNoError(t, deliver("after "+name, usedChain(t, db, name)))
			fixture.AssertOrderCount(t, db, name, 4)
		}
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

// A handler counts the rows, and its caller lists them after the commit.
func TestChainWithTheHandlersContextWorksAfterTheCommit(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var chain *gorm.DB
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			chain = db.WithContext(context.WithoutCancel(tx.Statement.Context)).Model(&fixture.Order{})
			return errors.Join(fixture.WriteOrder(tx), countOn(chain))
		}))
		var orders []fixture.Order
		fixture.RequireNoError(t, chain.Find(&orders).Error)
		if len(orders) != 1 {
			t.Errorf("got %d orders, want 1", len(orders))
		}
	})
}

// duringFailingHandler calls fn on another goroutine, after a handler has read from the chain and before it rolls back.
func duringFailingHandler(t *testing.T, db *gorm.DB, fn func(chain *gorm.DB) error) {
	t.Helper()
	chain := db.Table("orders")
	worker := startWorker(t)
	err := fixture.ViaDo(db, "first", func(*gorm.DB) error {
		fixture.AssertNoError(t, countOn(chain))
		fixture.AssertNoError(t, worker.run(fn, chain))
		return fixture.ErrRollback
	})
	fixture.RequireError(t, err, fixture.ErrRollback)
}

func TestDeliveriesThatTakeTurnsOnAChainKeepTheirWrites(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			duringFailingHandler(t, db, func(chain *gorm.DB) error {
				return fixture.ViaDo(db, name, func(*gorm.DB) error { return write(chain, name) })
			})
			fixture.RequireReplay(t, db, name)
			fixture.AssertOrderCount(t, db, name, 2)
		}
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

func TestChainOutsideAHandlerDoesNotJoinItsLastOne(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for _, name := range []string{"Exec", "Create", "session"} {
			duringFailingHandler(t, db, func(chain *gorm.DB) error { return chainWrites[name](chain, name) })
			fixture.AssertOrderCount(t, db, name, 2)
		}

		duringFailingHandler(t, db, func(chain *gorm.DB) error { return fixture.ViaDo(chain, "second", fixture.PlaceOrder("second")) })
		fixture.RequireReplay(t, db, "second")
		fixture.AssertOrderCount(t, db, "second", 1)
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

// The reference advises a session for a chain that begins transactions outside handlers.
func TestKeptSessionBeginsItsOwnTransactionDuringAHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		orders := db.Table("orders").Session(&gorm.Session{})
		worker := startWorker(t)
		err := fixture.ViaDo(db, "first", func(*gorm.DB) error {
			fixture.AssertNoError(t, countOn(orders))
			fixture.AssertNoError(t, worker.run(writeInTransaction, orders))
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

func TestLibraryAcceptsAUsedChain(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t)})
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		for name, call := range map[string]func(chain *gorm.DB) error{
			"Do": func(chain *gorm.DB) error { return fixture.ViaDo(chain, "on the chain", fixture.NoopHandler) },
			"Do in a session": func(chain *gorm.DB) error {
				return fixture.ViaDo(chain.WithContext(t.Context()), "in a session", fixture.NoopHandler)
			},
			"Respond": func(chain *gorm.DB) error {
				return fixture.ViaDo(db, "responds", func(*gorm.DB) error { return idempotency.Respond(chain, 200, "ok") })
			},
			"Forget": func(chain *gorm.DB) error { return idempotency.Forget(t.Context(), chain, "s", "Forget") },
			"Add":    func(chain *gorm.DB) error { return in.Add(chain, inbox.Message{Source: "s", ID: "added"}) },
		} {
			if err := call(usedChain(t, db, name)); err != nil {
				t.Errorf("%s: %v", name, err)
			}
		}
	}, testdb.GoroutineFallback)
}

func TestForgetOnAChainWithTheHandlersContextRollsBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})
		fixture.RequireProcessed(t, db, "earlier")
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			chain := db.WithContext(tx.Statement.Context).Table("orders")
			fixture.AssertNoError(t, errors.Join(countOn(chain), idempotency.Forget(t.Context(), chain, "s", "earlier")))
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.RequireReplay(t, db, "earlier")
	})
}

// ownTxTypePool may return its own type of transaction, which the pool that stays in a chain cannot pass on.
type ownTxTypePool struct{ *sql.DB }

func (p ownTxTypePool) BeginTx(ctx context.Context, options *sql.TxOptions) (gorm.ConnPool, error) {
	return p.DB.BeginTx(ctx, options)
}

func TestTransactionOnAUsedChainOfACustomPoolIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		db.ConnPool = ownTxTypePool{DB: pool}
		db.Statement.ConnPool = db.ConnPool

		chain := usedChain(t, db, "first")
		fixture.RequireUnsupported(t, writeInTransaction(chain))
		fixture.RequireNoError(t, fixture.WriteOrder(chain))
	}, testdb.GoroutineFallback)
}

// The argument of db.Connection is a chain too.
func TestConnectionIsKeptAfterAHandlerHasUsedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, db.Connection(func(conn *gorm.DB) error {
			fixture.MustExec(t, conn, "CREATE TEMPORARY TABLE marks (id int)")
			for _, id := range []string{"first", "second"} {
				fixture.RequireNoError(t, fixture.ViaDo(conn, id, func(*gorm.DB) error { return conn.Exec("INSERT INTO marks VALUES (1)").Error }))
			}
			if marks := fixture.QueryValue[int](t, conn, "SELECT count(*) FROM marks"); marks != 2 {
				t.Errorf("got %d rows in the connection's temporary table, want 2", marks)
			}
			return nil
		}))
	}, testdb.GoroutineFallback)
}

// hookedOrder calls a function of the test after it has been read.
type hookedOrder struct {
	ID        uint
	afterFind func(tx *gorm.DB)
}

func (*hookedOrder) TableName() string { return "orders" }

func (o *hookedOrder) AfterFind(tx *gorm.DB) error {
	o.afterFind(tx)
	return nil
}

func TestKeptChainWorksAfterAPanic(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		fixture.RequireNoError(t, fixture.WriteOrder(db))
		chain := db.Table("orders")
		func() {
			defer func() {
				if recover() == nil {
					t.Error("got no panic")
				}
			}()
			_ = fixture.ViaDo(db, "e", func(*gorm.DB) error {
				return chain.Find(&hookedOrder{afterFind: func(*gorm.DB) { panic("in a hook") }}).Error
			})
		}()
		fixture.RequireNoError(t, chain.Find(&hookedOrder{afterFind: func(*gorm.DB) {}}).Error)
	}, testdb.GoroutineFallback)
}

// GORM derives these handles from a statement that has joined the handler. With its context, they stay in its transaction on any
// goroutine.
func TestHandlesFromAStoresStatementStayInTheHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		fixture.RequireNoError(t, fixture.InsertOrder(db, "seed"))
		worker := startWorker(t)
		for name, write := range map[string]func(store *gorm.DB) error{
			"a batch, on an older worker": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error { return worker.run(fixture.WriteOrder, batch) })
			},
			"a batch's transaction, on an older worker": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error { return worker.run(writeInTransaction, batch) })
			},
			"a call on a batch, on an older worker": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error {
					return worker.run(func(db *gorm.DB) error { return fixture.ViaDo(db, "inner", fixture.WriteOrder) }, batch)
				})
			},
			"a batch with another context": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error {
					return batch.WithContext(context.Background()).Exec(insertEvent, "e").Error
				})
			},
			"a goroutine of AfterFind": func(store *gorm.DB) error {
				written := make(chan error)
				start := func(tx *gorm.DB) { go func() { written <- fixture.WriteOrder(tx) }() }
				return errors.Join(store.Take(&hookedOrder{afterFind: start}).Error, <-written)
			},
		} {
			for handleName, handle := range globalHandles {
				err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
					err := write(handle(db, tx))
					if isGuess := handleName == "no context" && name != "a batch with another context"; isGuess {
						fixture.AssertError(t, err, idempotency.ErrRefused)
						return fixture.ErrRollback
					}
					fixture.AssertNoError(t, err)
					if count := fixture.CountOrders(t, tx, "e"); count != 1 {
						t.Errorf("%s, %s: got %d orders in the handler, want 1", name, handleName, count)
					}
					return fixture.ErrRollback
				})
				fixture.RequireError(t, err, fixture.ErrRollback)
				fixture.AssertOrderCount(t, db, "e", 0)
			}
		}
	})
}

func withBatchOfOrders(store *gorm.DB, fn func(batch *gorm.DB) error) error {
	return store.Where("event = 'seed'").FindInBatches(&[]fixture.Order{}, 10, func(batch *gorm.DB, _ int) error { return fn(batch) }).Error
}

func TestBatchStaysInItsHandlerOnAWorkerOfAnotherOne(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		fixture.RequireNoError(t, fixture.InsertOrder(db, "seed"))
		older := startWorker(t)
		err := fixture.ViaDo(db, "starts the worker", func(*gorm.DB) error {
			shared := startWorker(t)
			handler := func(tx *gorm.DB) error {
				return withBatchOfOrders(db.WithContext(tx.Statement.Context), func(batch *gorm.DB) error {
					return errors.Join(shared.run(fixture.WriteOrder, batch), shared.run(writeInTransaction, batch))
				})
			}
			fixture.AssertNoError(t, older.run(func(db *gorm.DB) error { return fixture.ViaDo(db, "e", handler) }, db))
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 2)
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

func TestBatchOfAFailedHandlerAdmitsNoWrite(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		fixture.RequireNoError(t, fixture.InsertOrder(db, "seed"))
		var retained *gorm.DB
		err := fixture.ViaDo(db, "e", func(*gorm.DB) error {
			return withBatchOfOrders(db, func(batch *gorm.DB) error {
				retained = batch
				return fixture.ErrRollback
			})
		})
		if fixture.WriteOrder(retained) == nil {
			t.Error("the late write has succeeded")
		}
		fixture.RequireRolledBack(t, db, err)
	}, testdb.GoroutineFallback)
}

func TestCallOnAChainOfTheHandlersTxJoinsAfterAnInnerCallHasUsedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, fixture.ViaDo(db, "outer", func(tx *gorm.DB) error {
			chain := tx.Table("orders")
			fixture.AssertNoError(t, fixture.ViaDo(tx, "first", func(*gorm.DB) error { return countOn(chain) }))
			return fixture.ViaDo(chain, "e", fixture.WriteOrder)
		}))
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

func TestLastCallbackWritesInTheHandlersTransaction(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		audit := func(db *gorm.DB) {
			_ = db.AddError(idempotency.AfterCommit(db, func(context.Context) { t.Error("the event has committed") }))
			_, err := db.Statement.ConnPool.ExecContext(db.Statement.Context, "INSERT INTO orders (event) VALUES ('e')")
			_ = db.AddError(err)
		}
		fixture.RequireNoError(t, db.Callback().Create().After("*").Register("audit", audit))
		err := fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			fixture.AssertNoError(t, fixture.WriteOrder(fixture.GlobalHandle(db, tx)))
			fixture.AssertOrderCount(t, tx, "e", 2)
			return fixture.ErrRollback
		})
		fixture.RequireError(t, err, fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 0)
	})
}

// The reference states this limit.
func TestChainOnATransactionFailsAfterAnInnerCallHasUsedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		err := db.Transaction(func(tx *gorm.DB) error {
			chain := tx.Table("orders")
			fixture.RequireNoError(t, fixture.ViaDo(tx, "e", func(*gorm.DB) error { return countOn(chain) }))
			return fixture.WriteOrder(chain)
		})
		fixture.RequireError(t, err, sql.ErrTxDone)
		fixture.RequireRolledBack(t, db, err)
	}, testdb.GoroutineFallback)
}
