package tests

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// In these tests, only a guess links a statement to a handler: the handler has started its goroutine, or used its chain.

func TestWorkerThatAHandlerHasStartedLosesNoWriteOfAnotherRequest(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{dsn: testdb.Of(t).InboxDSN(t)})
		in, err := inbox.New(db, inbox.Config{})
		requireNoError(t, err)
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
		requireFailure(t, err, idempotency.ErrRefused)
		assertOrderCount(t, db, "e", 0)
		assertKeyCount(t, db, "s", 0)
	}, testdb.GoroutineFallback)
}

func TestChainThatAHandlerHasUsedLosesNoWriteOfAnotherRequest(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		duringFailingHandler(t, db, func(chain *gorm.DB) error {
			for _, name := range []string{"Transaction", "Connection"} {
				assertError(t, chainWrites[name](chain.Session(&gorm.Session{}), "e"), idempotency.ErrRefused)
			}
			assertError(t, writeOrder(chain.Session(&gorm.Session{NewDB: true})), idempotency.ErrRefused)
			assertError(t, viaDo(chain.Session(&gorm.Session{NewDB: true}), "other", writeOrder), idempotency.ErrRefused)
			return nil
		})
	}, testdb.GoroutineFallback)
}

// withFakeTime runs a test in which no time passes during a statement, so that a slow machine cannot end the wait of a guess.
func withFakeTime(t *testing.T, options dbOptions, test func(t *testing.T, db *gorm.DB)) {
	t.Helper()
	// The goroutine of GORM's statement cache never ends, so it must start outside. The connections must be opened inside.
	db := openDB(t, options)
	pool, err := db.DB()
	requireNoError(t, err)
	pool.SetMaxIdleConns(0)
	pool.SetMaxIdleConns(8)
	synctest.Test(t, func(t *testing.T) {
		defer pool.Close()
		test(t, db)
	})
}

// eachChainSettingWithFakeTime combines eachChainSetting with withFakeTime.
func eachChainSettingWithFakeTime(t *testing.T, test func(t *testing.T, db *gorm.DB)) {
	t.Helper()
	testdb.Each(t, func(t *testing.T) {
		for _, config := range chainSettings {
			withFakeTime(t, dbOptions{gorm: config}, test)
		}
	}, testdb.GoroutineFallback)
}

func TestGoroutineThatNothingWaitsForWritesAfterTheHandler(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		withFakeTime(t, dbOptions{}, func(t *testing.T, db *gorm.DB) {
			for name, write := range chainWrites {
				written := make(chan error)
				assertNoError(t, enter(db, name, func(tx *gorm.DB) error {
					go func() { written <- write(db, name) }()
					synctest.Wait()
					assertOrderCount(t, tx, name, 0)
					return writeOrder(tx)
				}))
				assertNoError(t, <-written)
				assertOrderCount(t, db, name, 2)
			}
		})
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
			assertNoError(t, viaDo(db, name, func(tx *gorm.DB) error {
				assertNoError(t, countOn(chain))
				close(used)
				synctest.Wait()
				assertOrderCount(t, tx, name, 0)
				return nil
			}))
			assertNoError(t, <-written)
			assertOrderCount(t, db, name, 2)
		}
	})
}

// With one connection, a read that did not join would hang.
func TestGoroutineReadsOnlyUntilTheHandlerHasWritten(t *testing.T) {
	t.Parallel()
	eachChainSetting(t, func(t *testing.T, db *gorm.DB) {
		pool, err := db.DB()
		requireNoError(t, err)
		pool.SetMaxOpenConns(1)
		read := func() error { return countOn(db.Table("orders")) }
		requireNoError(t, viaDo(db, "before", func(tx *gorm.DB) error {
			assertNoError(t, runConcurrently(4, func(int) error { return read() }))
			return writeOrder(tx)
		}))
		requireError(t, viaDo(db, "after", func(tx *gorm.DB) error {
			assertNoError(t, writeOrder(tx))
			assertError(t, onGoroutine(read), idempotency.ErrRefused)
			return nil
		}), idempotency.ErrRefused)
	}, testdb.GoroutineFallback)
}

func TestGoroutineDoesNotReadTheWritesOfTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		requireError(t, db.Transaction(func(own *gorm.DB) error {
			assertNoError(t, writeOrder(own))
			return viaDo(own, "e", func(*gorm.DB) error {
				return onGoroutine(func() error { return countOn(db.Table("orders")) })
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
			assertNoError(t, viaDo(db, fmt.Sprint(i), func(tx *gorm.DB) error {
				for range 4 {
					readers.Go(func() {
						if found := db.Find(&[]order{}); found.Error != nil || found.RowsAffected > 0 {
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
		requireNoError(t, insertOrder(db, "seed"))
		audit := func(tx *gorm.DB) {
			outside := tx.Session(&gorm.Session{NewDB: true, Context: idempotency.WithoutScope(tx.Statement.Context)})
			assertNoError(t, writeOrder(outside))
		}
		findAndAudit := func(tx *gorm.DB) { assertNoError(t, tx.Take(&hookedOrder{afterFind: audit}).Error) }
		requireError(t, viaDo(db, "e", func(tx *gorm.DB) error {
			for _, hook := range []func(*gorm.DB){audit, findAndAudit} {
				assertNoError(t, globalHandle(db, tx).Take(&hookedOrder{afterFind: hook}).Error)
			}
			return errRollback
		}), errRollback)
		assertOrderCount(t, db, "e", 2)
	}, testdb.RowLocks)
}

func TestWithoutScopeIsRefusedInConnection(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		outside := db.WithContext(idempotency.WithoutScope(context.Background()))
		requireFailure(t, enter(db, "e", func(*gorm.DB) error {
			for _, write := range lateWrites {
				assertError(t, outside.Connection(write), idempotency.ErrRefused)
			}
			return nil
		}), idempotency.ErrRefused)
	}, testdb.GoroutineFallback)
}
