package transactions

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// In these tests, only a guess links a statement to a handler: the handler has started its goroutine, or used its chain.

func TestWorkerThatAHandlerHasStartedLosesNoWriteOfAnotherRequest(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: testdb.Of(t).InboxDSN(t)})
		in, err := inbox.New(db, inbox.Config{})
		fixture.RequireNoError(t, err)
		jobs := map[string]func(db *gorm.DB) error{
			"ConnPool": func(db *gorm.DB) error { return execRaw(db, insertOrderSQL) },
			"Tx":       getTx,
			"Add":      func(db *gorm.DB) error { return in.Add(db, inbox.Message{Source: "other", ID: "1"}) },
			"Forget":   func(db *gorm.DB) error { return idempotency.Forget(t.Context(), db, "s", "other") },
			"Lookup": func(db *gorm.DB) error {
				_, err := idempotency.Lookup(t.Context(), db, "s", "e")
				return err
			},
		}
		for name, write := range chainWrites {
			jobs[name] = func(db *gorm.DB) error { return write(db, "e") }
		}
		err = enter(db, "e", func(*gorm.DB) error {
			worker := startWorker(t)
			for name, job := range jobs {
				err := worker.run(job, db)
				if !errors.Is(err, idempotency.ErrRefused) || !strings.Contains(err.Error(), "tx.Statement.Context") {
					t.Errorf("%s: got error %v, want a refusal that says what to pass", name, err)
				}
			}
			return nil
		})
		fixture.RequireFailure(t, err, idempotency.ErrRefused)
		fixture.AssertOrderCount(t, db, "e", 0)
		fixture.AssertKeyCount(t, db, "s", 0)
	}, testdb.GoroutineFallback)
}

func TestChainThatAHandlerHasUsedLosesNoWriteOfAnotherRequest(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		duringFailingHandler(t, db, func(chain *gorm.DB) error {
			for _, name := range []string{"Transaction", "Connection"} {
				fixture.AssertError(t, chainWrites[name](chain.Session(&gorm.Session{}), "e"), idempotency.ErrRefused)
			}
			fixture.AssertError(t, fixture.WriteOrder(chain.Session(&gorm.Session{NewDB: true})), idempotency.ErrRefused)
			fixture.AssertError(t, fixture.ViaDo(chain.Session(&gorm.Session{NewDB: true}), "other", fixture.WriteOrder), idempotency.ErrRefused)
			return nil
		})
	}, testdb.GoroutineFallback)
}

// eachChainSettingWithFakeTime combines eachChainSetting with fixture.WithFakeTime.
func eachChainSettingWithFakeTime(t *testing.T, test func(t *testing.T, db *gorm.DB)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for _, config := range chainSettings {
			fixture.WithFakeTime(t, fixture.DBOptions{GORM: config}, test)
		}
	}, testdb.GoroutineFallback)
}

func TestGoroutineThatNothingWaitsForWritesAfterTheHandler(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		fixture.WithFakeTime(t, fixture.DBOptions{}, func(t *testing.T, db *gorm.DB) {
			for name, write := range chainWrites {
				written := make(chan error)
				fixture.AssertNoError(t, enter(db, name, func(tx *gorm.DB) error {
					go func() { written <- write(db, name) }()
					synctest.Wait()
					fixture.AssertOrderCount(t, tx, name, 0)
					return fixture.WriteOrder(tx)
				}))
				fixture.AssertNoError(t, <-written)
				fixture.AssertOrderCount(t, db, name, 2)
			}
		})
	}, testdb.GoroutineFallback)
}

// directWrites bypass GORM's callbacks.
var directWrites = map[string]func(db *gorm.DB) error{
	"Exec": func(db *gorm.DB) error { return execRaw(db, insertOrderSQL) },
	"QueryRow": func(db *gorm.DB) error {
		return db.Statement.ConnPool.QueryRowContext(db.Statement.Context, insertOrderSQL).Scan()
	},
	"Prepare": func(db *gorm.DB) error {
		statement, err := db.Statement.ConnPool.PrepareContext(db.Statement.Context, insertOrderSQL)
		if err != nil {
			return err
		}
		defer statement.Close()
		_, err = statement.Exec()
		return err
	},
}

func TestWaitingWriteIsRejectedIfTheHandlerFails(t *testing.T) {
	t.Parallel()
	writes := maps.Clone(directWrites)
	writes["Create"] = fixture.WriteOrder
	writes["Transaction"] = func(db *gorm.DB) error { return db.Transaction(directWrites["Exec"]) }
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		fixture.WithFakeTime(t, fixture.DBOptions{}, func(t *testing.T, db *gorm.DB) {
			for name, write := range writes {
				written := make(chan error)
				fixture.RequireFailure(t, enter(db, "e", func(*gorm.DB) error {
					go func() { written <- write(db) }()
					synctest.Wait()
					return fixture.ErrRollback
				}), fixture.ErrRollback)
				if err := <-written; !errors.Is(err, idempotency.ErrRefused) {
					t.Errorf("%s: got error %v, want a refusal", name, err)
				}
			}
			fixture.AssertOrderCount(t, db, "e", 0)
		})
	}, testdb.GoroutineFallback)
}

func TestDirectWriteAfterAFailedHandlerIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		var failed *gorm.DB
		fixture.RequireError(t, fixture.ViaDo(db, "inner", func(tx *gorm.DB) error {
			failed = db.WithContext(tx.Statement.Context)
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		read := func(db *gorm.DB) error { return execRaw(db, "SELECT id FROM orders") }
		for _, write := range directWrites {
			fixture.AssertNoError(t, read(failed))
			assertRejectedFor(t, write(failed), "inner")

			worker := workerOfFailedDelivery(t, db)
			fixture.AssertNoError(t, worker.run(read, db))
			assertRejectedFor(t, worker.run(write, db), "inner")
			fixture.AssertNoError(t, worker.run(func(db *gorm.DB) error { return fixture.InsertOrder(db, "another request") }, db))
		}
		fixture.AssertOrderCount(t, db, "e", 0)
	}, testdb.GoroutineFallback)
}

func TestSessionOfAKeptChainWritesAfterTheHandler(t *testing.T) {
	t.Parallel()
	eachChainSettingWithFakeTime(t, func(t *testing.T, db *gorm.DB) {
		for _, name := range []string{"Exec", "Create", "Transaction"} {
			chain := db.Table("orders")
			used := make(chan struct{})
			written := make(chan error)
			go func() {
				<-used
				written <- chainWrites[name](chain.Session(&gorm.Session{NewDB: true}), name)
			}()
			fixture.AssertNoError(t, fixture.ViaDo(db, name, func(tx *gorm.DB) error {
				fixture.AssertNoError(t, countOn(chain))
				close(used)
				synctest.Wait()
				fixture.AssertOrderCount(t, tx, name, 0)
				return nil
			}))
			fixture.AssertNoError(t, <-written)
			fixture.AssertOrderCount(t, db, name, 2)
		}
	})
}

// With one connection, a read that did not join would hang.
func TestGoroutineReadsOnlyUntilTheHandlerHasWritten(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		pool, err := db.DB()
		fixture.RequireNoError(t, err)
		pool.SetMaxOpenConns(1)
		read := func() error { return countOn(db.Table("orders")) }
		fixture.RequireNoError(t, fixture.ViaDo(db, "before", func(tx *gorm.DB) error {
			fixture.AssertNoError(t, fixture.RunConcurrently(4, func(int) error { return read() }))
			return fixture.WriteOrder(tx)
		}))
		fixture.RequireError(t, fixture.ViaDo(db, "after", func(tx *gorm.DB) error {
			fixture.AssertNoError(t, fixture.WriteOrder(tx))
			fixture.AssertError(t, fixture.OnGoroutine(read), idempotency.ErrRefused)
			return nil
		}), idempotency.ErrRefused)
	}, testdb.GoroutineFallback)
}

func TestGoroutineDoesNotReadTheWritesOfTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireError(t, db.Transaction(func(own *gorm.DB) error {
			fixture.AssertNoError(t, fixture.WriteOrder(own))
			return fixture.ViaDo(own, "e", func(*gorm.DB) error {
				return fixture.OnGoroutine(func() error { return countOn(db.Table("orders")) })
			})
		}), idempotency.ErrRefused)
	}, testdb.GoroutineFallback)
}

// Each read runs before the first write, or after the delivery. The rows of that write are never committed.
func TestReadThatRacesWithTheFirstWriteIsNeitherRefusedNorDirty(t *testing.T) {
	t.Parallel()
	eachChainSettingWithFakeTime(t, func(t *testing.T, db *gorm.DB) {
		for i := range 50 {
			var readers sync.WaitGroup
			fixture.AssertNoError(t, fixture.ViaDo(db, fmt.Sprint(i), func(tx *gorm.DB) error {
				for range 4 {
					readers.Go(func() {
						if found := db.Find(&[]fixture.Order{}); found.Error != nil || found.RowsAffected > 0 {
							t.Errorf("got %d rows and error %v, want neither", found.RowsAffected, found.Error)
						}
					})
				}
				return errors.Join(execRaw(tx, insertOrderSQL), execRaw(tx, "DELETE FROM orders"))
			}))
			readers.Wait()
		}
	})
}

func TestWithoutScopeWorksInAfterFind(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		fixture.RequireNoError(t, fixture.InsertOrder(db, "seed"))
		audit := func(tx *gorm.DB) {
			outside := tx.Session(&gorm.Session{NewDB: true, Context: idempotency.WithoutScope(tx.Statement.Context)})
			fixture.AssertNoError(t, fixture.WriteOrder(outside))
		}
		findAndAudit := func(tx *gorm.DB) { fixture.AssertNoError(t, tx.Take(&hookedOrder{afterFind: audit}).Error) }
		fixture.RequireError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			for _, hook := range []func(*gorm.DB){audit, findAndAudit} {
				fixture.AssertNoError(t, fixture.GlobalHandle(db, tx).Take(&hookedOrder{afterFind: hook}).Error)
			}
			return fixture.ErrRollback
		}), fixture.ErrRollback)
		fixture.AssertOrderCount(t, db, "e", 2)
	}, testdb.RowLocks)
}

func TestWithoutScopeIsRefusedInConnection(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		outside := db.WithContext(idempotency.WithoutScope(context.Background()))
		fixture.RequireFailure(t, enter(db, "e", func(*gorm.DB) error {
			for _, write := range lateWrites {
				fixture.AssertError(t, outside.Connection(write), idempotency.ErrRefused)
			}
			return nil
		}), idempotency.ErrRefused)
	}, testdb.GoroutineFallback)
}
