//go:build exhaustive

package tests

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestLockLosesNoUpdates(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{})}
		creditTwice := func(tx *gorm.DB) error {
			return errors.Join(store.credit(tx.Statement.Context), store.credit(globalHandle(store.db, tx).Statement.Context))
		}
		// The application's transaction has a snapshot, and the server rejects the newer row of the mutex's previous holder.
		conflicts := strings.HasSuffix(t.Name(), "/joined") && hasSnapshotIsolation(t, store.db)
		requireNoError(t, runConcurrently(4, func(worker int) error {
			for i := range 25 {
				id := fmt.Sprint(worker, "-", i)
				err := enter(store.db, id, creditTwice)
				for conflicts && driverErrorCode(err) == "1020" {
					err = enter(store.db, id, creditTwice)
				}
				if err != nil {
					return err
				}
			}
			return nil
		}))
		assertBalance(t, store.db, 1, 200)
	})
}

func TestLockPerAccountLosesNoTransfer(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const workers = 6
		const transfers = 15
		store := &accountStore{db: openWallets(t, dbOptions{})}
		requireNoError(t, store.db.Create([]wallet{{ID: 3}, {ID: 4}}).Error)
		requireNoError(t, runConcurrently(workers, func(worker int) error {
			random := rand.New(rand.NewPCG(1, uint64(worker)))
			for done := 0; done < transfers; {
				accounts := random.Perm(4)
				err := viaDo(store.db, fmt.Sprint(worker, "-", done), func(tx *gorm.DB) error {
					return errors.Join(store.credit(tx.Statement.Context, 1+accounts[0]), store.credit(tx.Statement.Context, 1+accounts[1]))
				})
				if err == nil {
					done++
				} else if !idempotency.Transient(err) {
					return err
				}
			}
			return nil
		}))
		if total := queryValue[int](t, store.db, "SELECT sum(balance) FROM wallets"); total != 2*workers*transfers {
			t.Errorf("got a total of %d, want %d", total, 2*workers*transfers)
		}
	})
}

func TestLockLosesNoUpdateToAnOldSnapshot(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db, commit := openRepeatableRead(t, dbOptions{config: idempotency.Config{Isolation: idempotency.ConnectionIsolation}})
		store := &walletStore{db: db}
		commit = sync.OnceFunc(commit)
		handler := func(tx *gorm.DB) error {
			assertBalance(t, tx, 2, 0)
			commit()
			return store.credit(tx.Statement.Context)
		}
		if enter(db, "e", handler) != nil { // PostgreSQL reports a serialization failure.
			requireNoError(t, enter(db, "e", handler))
		}
		assertBalance(t, db, 1, 101)
	}, testdb.RowLocks)
}

// With one connection, deliveries must take the mutex before the connection, as other code does.
func TestLockAroundTheDeliveryKeepsLockOrder(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{maxConns: 1})}
		requireNoError(t, runConcurrently(20, func(i int) error {
			if i%2 == 0 {
				return store.credit(t.Context())
			}
			defer idempotency.Lock(t.Context(), &store.mu)()
			return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error { return store.credit(tx.Statement.Context) })
		}))
		assertBalance(t, store.db, 1, 20)
	})
}

// The handler writes through tx, so the mutex must be held until the commit, whichever context Lock is given.
func TestLockFindsAContextOnlyHandlerByItsGoroutine(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{config: idempotency.Config{ContextOnly: true}})}
		caller := withTraceID(t.Context())
		requireNoError(t, enter(store.db.WithContext(caller), "e", func(tx *gorm.DB) error {
			unlock := idempotency.Lock(caller, &store.mu)
			err := creditWallet(tx, 1)
			unlock()
			if store.unlocked() {
				t.Error("the mutex is unlocked before the transaction has ended")
			}
			return err
		}))
		eventually(t, "the mutex is unlocked", store.unlocked)
		assertBalance(t, store.db, 1, 1)
	})
}

func TestLockCycleFailsOneDelivery(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.RowLocks)
	type transfer func(ctx context.Context, s *accountStore, from, to int, meet func()) error
	for name, run := range map[string]transfer{
		"one mutex at a time": func(ctx context.Context, s *accountStore, from, to int, meet func()) error {
			err := s.credit(ctx, from)
			meet()
			return errors.Join(err, s.credit(ctx, to))
		},
		"on a goroutine that ignores errors": func(ctx context.Context, s *accountStore, from, to int, meet func()) error {
			return onGoroutine(func() error {
				_ = s.credit(ctx, from)
				meet()
				defer idempotency.Lock(ctx, &s.mu[to])() // It must stay reentrant after the rollback.
				_ = s.credit(ctx, to)
				return nil
			})
		},
		"both mutexes, without defer": func(ctx context.Context, s *accountStore, from, to int, meet func()) error {
			unlock := idempotency.Lock(ctx, &s.mu[from])
			meet()
			err := errors.Join(s.credit(ctx, from), s.credit(ctx, to))
			unlock()
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
				store := &accountStore{db: openWallets(t, dbOptions{})}
				meet := rendezvous()
				deliver := func(i int) error {
					return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error { return run(tx.Statement.Context, store, 1+i, 2-i, meet) })
				}
				var failures atomic.Int32
				requireNoError(t, runConcurrently(2, func(i int) error {
					if err := deliver(i); err != nil {
						assertLockCycle(t, err)
						failures.Add(1)
					}
					return nil
				}))
				if got := failures.Load(); got != 1 {
					t.Errorf("%d deliveries failed, want 1", got)
				}
				assertBalance(t, store.db, 1, 1)
				requireNoError(t, errors.Join(deliver(0), deliver(1)))
				assertBalance(t, store.db, 1, 2)
				assertBalance(t, store.db, 2, 2)
			}, testdb.RowLocks)
		})
	}
}

func TestLongWaitForAMutexIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		maxConns := perDatabase[int]{postgres: 1, mysql: 1}.of(t)
		db := openDB(t, dbOptions{maxConns: maxConns, gorm: gorm.Config{Logger: logs}})
		var mu sync.Mutex
		mu.Lock()
		call := startCall(db, "s", "e", nil, func(tx *gorm.DB) error {
			defer idempotency.Lock(tx.Statement.Context, &mu)()
			return nil
		})
		eventually(t, "the wait is logged with its line and its fix", func() bool {
			return slices.ContainsFunc(logs.linesAt("error"), func(line string) bool {
				return strings.Contains(line, "lock_exhaustive_test.go:") && strings.Contains(line, "lock the mutex before the delivery")
			})
		})
		mu.Unlock()
		_, err := call.wait(t)
		requireNoError(t, err)
	})
}
