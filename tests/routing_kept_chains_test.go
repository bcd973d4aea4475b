package tests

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
				test(t, openDB(t, dbOptions{gorm: config}))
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
		return chain.Create([]order{{Event: event}, {Event: event}}).Error
	},
	"session": func(chain *gorm.DB, event string) error {
		session := chain.WithContext(context.Background())
		return errors.Join(insertOrder(session, event), insertOrder(session, event))
	},
	"CreateInBatches": func(chain *gorm.DB, event string) error {
		return chain.CreateInBatches([]order{{Event: event}, {Event: event}}, 1).Error
	},
	"Transaction": func(chain *gorm.DB, event string) error {
		return chain.Transaction(func(tx *gorm.DB) error { return errors.Join(insertOrder(tx, event), insertOrder(tx, event)) })
	},
	"Connection": func(chain *gorm.DB, event string) error {
		return chain.Session(&gorm.Session{}).Connection(func(conn *gorm.DB) error {
			return errors.Join(conn.Exec(insertEvent, event).Error, conn.Exec(insertEvent, event).Error)
		})
	},
}

func countOn(chain *gorm.DB) error { return chain.Count(new(int64)).Error }

func writeInTransaction(db *gorm.DB) error { return db.Transaction(writeOrder) }

// usedChain returns a chain that a finished handler has read from.
func usedChain(t *testing.T, db *gorm.DB, id string) *gorm.DB {
	t.Helper()
	chain := db.Table("orders")
	requireNoError(t, viaDo(db, id, func(*gorm.DB) error { return countOn(chain) }))
	return chain
}

func TestKeptChainWorksAfterAHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			if err := write(usedChain(t, db, name), name); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			assertOrderCount(t, db, name, 2)
		}
		requirePoolIdle(t, db)
	}, testdb.GoroutineFallback)
}

func TestKeptChainJoinsEachHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			for kept, result := range []error{errRollback, nil} {
				id := fmt.Sprint(name, kept)
				chain := usedChain(t, db, "before "+id)
				err := viaDo(db, id, func(*gorm.DB) error {
					assertNoError(t, write(chain, id))
					return result
				})
				assertError(t, err, result)
				assertOrderCount(t, db, id, int64(2*kept))
			}
		}
		requirePoolIdle(t, db)
	}, testdb.GoroutineFallback)
}

// GORM gives such a session none of the chain's settings, as it does for the argument of a hook.
func TestSessionWithNewDBOnAKeptChainJoinsItsHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			deliver := func(id string, chain *gorm.DB) error {
				return viaDo(db, id, func(*gorm.DB) error { return write(chain.Session(&gorm.Session{NewDB: true}), name) })
			}
			duringFailingHandler(t, db, func(chain *gorm.DB) error { return deliver("during "+name, chain) })
			assertNoError(t, deliver("after "+name, usedChain(t, db, name)))
			assertOrderCount(t, db, name, 4)
		}
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

// A handler counts the rows, and its caller lists them after the commit.
func TestChainWithTheHandlersContextWorksAfterTheCommit(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		var chain *gorm.DB
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			chain = db.WithContext(context.WithoutCancel(tx.Statement.Context)).Model(&order{})
			return errors.Join(writeOrder(tx), countOn(chain))
		}))
		var orders []order
		requireNoError(t, chain.Find(&orders).Error)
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
	err := viaDo(db, "first", func(*gorm.DB) error {
		assertNoError(t, countOn(chain))
		assertNoError(t, worker.run(fn, chain))
		return errRollback
	})
	requireError(t, err, errRollback)
}

func TestDeliveriesThatTakeTurnsOnAChainKeepTheirWrites(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for name, write := range chainWrites {
			duringFailingHandler(t, db, func(chain *gorm.DB) error {
				return viaDo(db, name, func(*gorm.DB) error { return write(chain, name) })
			})
			requireReplay(t, db, name)
			assertOrderCount(t, db, name, 2)
		}
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

func TestChainOutsideAHandlerDoesNotJoinItsLastOne(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		for _, name := range []string{"Exec", "Create", "session"} {
			duringFailingHandler(t, db, func(chain *gorm.DB) error { return chainWrites[name](chain, name) })
			assertOrderCount(t, db, name, 2)
		}

		duringFailingHandler(t, db, func(chain *gorm.DB) error { return viaDo(chain, "second", placeOrder("second")) })
		requireReplay(t, db, "second")
		assertOrderCount(t, db, "second", 1)
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

// The reference advises a session for a chain that begins transactions outside handlers.
func TestKeptSessionBeginsItsOwnTransactionDuringAHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		orders := db.Table("orders").Session(&gorm.Session{})
		worker := startWorker(t)
		err := viaDo(db, "first", func(*gorm.DB) error {
			assertNoError(t, countOn(orders))
			assertNoError(t, worker.run(writeInTransaction, orders))
			return errRollback
		})
		requireError(t, err, errRollback)
		assertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

func TestLibraryAcceptsAUsedChain(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{dsn: testdb.Of(t).InboxDSN(t)})
		in, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
		for name, call := range map[string]func(chain *gorm.DB) error{
			"Do": func(chain *gorm.DB) error { return viaDo(chain, "on the chain", noopHandler) },
			"Do in a session": func(chain *gorm.DB) error {
				return viaDo(chain.WithContext(t.Context()), "in a session", noopHandler)
			},
			"Respond": func(chain *gorm.DB) error {
				return viaDo(db, "responds", func(*gorm.DB) error { return idempotency.Respond(chain, 200, "ok") })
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
		db := openDB(t, dbOptions{config: idempotency.Config{ContextOnly: true}})
		requireProcessed(t, db, "earlier")
		err := viaDo(db, "e", func(tx *gorm.DB) error {
			chain := db.WithContext(tx.Statement.Context).Table("orders")
			assertNoError(t, errors.Join(countOn(chain), idempotency.Forget(t.Context(), chain, "s", "earlier")))
			return errRollback
		})
		requireError(t, err, errRollback)
		requireReplay(t, db, "earlier")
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
		db := openDB(t, dbOptions{})
		pool, err := db.DB()
		requireNoError(t, err)
		db.ConnPool = ownTxTypePool{DB: pool}
		db.Statement.ConnPool = db.ConnPool

		chain := usedChain(t, db, "first")
		requireUnsupported(t, writeInTransaction(chain))
		requireNoError(t, writeOrder(chain))
	}, testdb.GoroutineFallback)
}

// The argument of db.Connection is a chain too.
func TestConnectionIsKeptAfterAHandlerHasUsedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireNoError(t, db.Connection(func(conn *gorm.DB) error {
			mustExec(t, conn, "CREATE TEMPORARY TABLE marks (id int)")
			for _, id := range []string{"first", "second"} {
				requireNoError(t, viaDo(conn, id, func(*gorm.DB) error { return conn.Exec("INSERT INTO marks VALUES (1)").Error }))
			}
			if marks := queryValue[int](t, conn, "SELECT count(*) FROM marks"); marks != 2 {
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
		requireNoError(t, writeOrder(db))
		chain := db.Table("orders")
		func() {
			defer func() {
				if recover() == nil {
					t.Error("got no panic")
				}
			}()
			_ = viaDo(db, "e", func(*gorm.DB) error {
				return chain.Find(&hookedOrder{afterFind: func(*gorm.DB) { panic("in a hook") }}).Error
			})
		}()
		requireNoError(t, chain.Find(&hookedOrder{afterFind: func(*gorm.DB) {}}).Error)
	}, testdb.GoroutineFallback)
}

// GORM derives these handles from a statement that has joined the handler. With its context, they stay in its transaction on any
// goroutine.
func TestHandlesFromAStoresStatementStayInTheHandler(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		requireNoError(t, insertOrder(db, "seed"))
		worker := startWorker(t)
		for name, write := range map[string]func(store *gorm.DB) error{
			"a batch, on an older worker": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error { return worker.run(writeOrder, batch) })
			},
			"a batch's transaction, on an older worker": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error { return worker.run(writeInTransaction, batch) })
			},
			"a call on a batch, on an older worker": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error {
					return worker.run(func(db *gorm.DB) error { return viaDo(db, "inner", writeOrder) }, batch)
				})
			},
			"a batch with another context": func(store *gorm.DB) error {
				return withBatchOfOrders(store, func(batch *gorm.DB) error {
					return batch.WithContext(context.Background()).Exec(insertEvent, "e").Error
				})
			},
			"a goroutine of AfterFind": func(store *gorm.DB) error {
				written := make(chan error)
				start := func(tx *gorm.DB) { go func() { written <- writeOrder(tx) }() }
				return errors.Join(store.Take(&hookedOrder{afterFind: start}).Error, <-written)
			},
		} {
			for handleName, handle := range globalHandles {
				err := viaDo(db, "e", func(tx *gorm.DB) error {
					err := write(handle(db, tx))
					if isGuess := handleName == "no context" && name != "a batch with another context"; isGuess {
						assertError(t, err, idempotency.ErrRefused)
						return errRollback
					}
					assertNoError(t, err)
					if count := countOrders(t, tx, "e"); count != 1 {
						t.Errorf("%s, %s: got %d orders in the handler, want 1", name, handleName, count)
					}
					return errRollback
				})
				requireError(t, err, errRollback)
				assertOrderCount(t, db, "e", 0)
			}
		}
	})
}

func withBatchOfOrders(store *gorm.DB, fn func(batch *gorm.DB) error) error {
	return store.Where("event = 'seed'").FindInBatches(&[]order{}, 10, func(batch *gorm.DB, _ int) error { return fn(batch) }).Error
}

func TestBatchStaysInItsHandlerOnAWorkerOfAnotherOne(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		requireNoError(t, insertOrder(db, "seed"))
		older := startWorker(t)
		err := viaDo(db, "starts the worker", func(*gorm.DB) error {
			shared := startWorker(t)
			handler := func(tx *gorm.DB) error {
				return withBatchOfOrders(db.WithContext(tx.Statement.Context), func(batch *gorm.DB) error {
					return errors.Join(shared.run(writeOrder, batch), shared.run(writeInTransaction, batch))
				})
			}
			assertNoError(t, older.run(func(db *gorm.DB) error { return viaDo(db, "e", handler) }, db))
			return errRollback
		})
		requireError(t, err, errRollback)
		assertOrderCount(t, db, "e", 2)
	}, testdb.GoroutineFallback, testdb.RowLocks)
}

func TestBatchOfAFailedHandlerAdmitsNoWrite(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		requireNoError(t, insertOrder(db, "seed"))
		var retained *gorm.DB
		err := viaDo(db, "e", func(*gorm.DB) error {
			return withBatchOfOrders(db, func(batch *gorm.DB) error {
				retained = batch
				return errRollback
			})
		})
		if writeOrder(retained) == nil {
			t.Error("the late write has succeeded")
		}
		requireRolledBack(t, db, err)
	}, testdb.GoroutineFallback)
}

func TestCallOnAChainOfTheHandlersTxJoinsAfterAnInnerCallHasUsedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireNoError(t, viaDo(db, "outer", func(tx *gorm.DB) error {
			chain := tx.Table("orders")
			assertNoError(t, viaDo(tx, "first", func(*gorm.DB) error { return countOn(chain) }))
			return viaDo(chain, "e", writeOrder)
		}))
		assertOrderCount(t, db, "e", 1)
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
		requireNoError(t, db.Callback().Create().After("*").Register("audit", audit))
		err := viaDo(db, "e", func(tx *gorm.DB) error {
			assertNoError(t, writeOrder(globalHandle(db, tx)))
			assertOrderCount(t, tx, "e", 2)
			return errRollback
		})
		requireError(t, err, errRollback)
		assertOrderCount(t, db, "e", 0)
	})
}

// The reference states this limit.
func TestChainOnATransactionFailsAfterAnInnerCallHasUsedIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		err := db.Transaction(func(tx *gorm.DB) error {
			chain := tx.Table("orders")
			requireNoError(t, viaDo(tx, "e", func(*gorm.DB) error { return countOn(chain) }))
			return writeOrder(chain)
		})
		requireError(t, err, sql.ErrTxDone)
		requireRolledBack(t, db, err)
	}, testdb.GoroutineFallback)
}
