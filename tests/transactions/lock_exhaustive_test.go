//go:build exhaustive

package transactions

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
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestLockLosesNoUpdates(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{})}
		creditTwice := func(tx *gorm.DB) error {
			return errors.Join(store.Credit(tx.Statement.Context), store.Credit(fixture.GlobalHandle(store.DB, tx).Statement.Context))
		}
		// The application's transaction has a snapshot, and the server rejects the newer row of the mutex's previous holder.
		conflicts := strings.HasSuffix(t.Name(), "/joined") && fixture.HasSnapshotIsolation(t, store.DB)
		fixture.RequireNoError(t, fixture.RunConcurrently(4, func(worker int) error {
			for i := range 25 {
				id := fmt.Sprint(worker, "-", i)
				err := enter(store.DB, id, creditTwice)
				for conflicts && fixture.DriverErrorCode(err) == "1020" {
					err = enter(store.DB, id, creditTwice)
				}
				if err != nil {
					return err
				}
			}
			return nil
		}))
		fixture.AssertBalance(t, store.DB, 1, 200)
	})
}

func TestLockPerAccountLosesNoTransfer(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const workers = 6
		const transfers = 15
		store := &accountStore{db: fixture.OpenWallets(t, fixture.DBOptions{})}
		fixture.RequireNoError(t, store.db.Create([]fixture.Wallet{{ID: 3}, {ID: 4}}).Error)
		fixture.RequireNoError(t, fixture.RunConcurrently(workers, func(worker int) error {
			random := rand.New(rand.NewPCG(1, uint64(worker)))
			for done := 0; done < transfers; {
				accounts := random.Perm(4)
				err := fixture.ViaDo(store.db, fmt.Sprint(worker, "-", done), func(tx *gorm.DB) error {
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
		if total := fixture.QueryValue[int](t, store.db, "SELECT sum(balance) FROM wallets"); total != 2*workers*transfers {
			t.Errorf("got a total of %d, want %d", total, 2*workers*transfers)
		}
	})
}

func TestLockLosesNoUpdateToAnOldSnapshot(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		db, commit := openRepeatableRead(t, fixture.DBOptions{Config: idempotency.Config{Isolation: idempotency.ConnectionIsolation}})
		store := &fixture.WalletStore{DB: db}
		commit = sync.OnceFunc(commit)
		handler := func(tx *gorm.DB) error {
			fixture.AssertBalance(t, tx, 2, 0)
			commit()
			return store.Credit(tx.Statement.Context)
		}
		if enter(db, "e", handler) != nil { // PostgreSQL reports a serialization failure.
			fixture.RequireNoError(t, enter(db, "e", handler))
		}
		fixture.AssertBalance(t, db, 1, 101)
	}, testdb.RowLocks)
}

// With one connection, deliveries must take the mutex before the connection, as other code does.
func TestLockAroundTheDeliveryKeepsLockOrder(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{MaxConns: 1})}
		fixture.RequireNoError(t, fixture.RunConcurrently(20, func(i int) error {
			if i%2 == 0 {
				return store.Credit(t.Context())
			}
			defer idempotency.Lock(t.Context(), &store.Mutex)()
			return enter(store.DB, fmt.Sprint(i), func(tx *gorm.DB) error { return store.Credit(tx.Statement.Context) })
		}))
		fixture.AssertBalance(t, store.DB, 1, 20)
	})
}

// The handler writes through tx, so the mutex must be held until the commit, whichever context Lock is given.
func TestLockFindsAContextOnlyHandlerByItsGoroutine(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{Config: idempotency.Config{ContextOnly: true}})}
		caller := withTraceID(t.Context())
		fixture.RequireNoError(t, enter(store.DB.WithContext(caller), "e", func(tx *gorm.DB) error {
			unlock := idempotency.Lock(caller, &store.Mutex)
			err := fixture.CreditWallet(tx, 1)
			unlock()
			if store.Unlocked() {
				t.Error("the mutex is unlocked before the transaction has ended")
			}
			return err
		}))
		fixture.Eventually(t, "the mutex is unlocked", store.Unlocked)
		fixture.AssertBalance(t, store.DB, 1, 1)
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
			return fixture.OnGoroutine(func() error {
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
			fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
				store := &accountStore{db: fixture.OpenWallets(t, fixture.DBOptions{})}
				meet := rendezvous()
				deliver := func(i int) error {
					return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error { return run(tx.Statement.Context, store, 1+i, 2-i, meet) })
				}
				var failures atomic.Int32
				fixture.RequireNoError(t, fixture.RunConcurrently(2, func(i int) error {
					if err := deliver(i); err != nil {
						assertLockCycle(t, err)
						failures.Add(1)
					}
					return nil
				}))
				if got := failures.Load(); got != 1 {
					t.Errorf("%d deliveries failed, want 1", got)
				}
				fixture.AssertBalance(t, store.db, 1, 1)
				fixture.RequireNoError(t, errors.Join(deliver(0), deliver(1)))
				fixture.AssertBalance(t, store.db, 1, 2)
				fixture.AssertBalance(t, store.db, 2, 2)
			}, testdb.RowLocks)
		})
	}
}

func TestLongWaitForAMutexIsLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &fixture.LogRecorder{}
		maxConns := fixture.PerDatabase[int]{Postgres: 1, MySQL: 1}.Of(t)
		db := fixture.OpenDB(t, fixture.DBOptions{MaxConns: maxConns, GORM: gorm.Config{Logger: logs}})
		var mu sync.Mutex
		mu.Lock()
		call := fixture.StartCall(db, "s", "e", nil, func(tx *gorm.DB) error {
			defer idempotency.Lock(tx.Statement.Context, &mu)()
			return nil
		})
		fixture.Eventually(t, "the wait is logged with its line and its fix", func() bool {
			return slices.ContainsFunc(logs.LinesAt("error"), func(line string) bool {
				return strings.Contains(line, "lock_exhaustive_test.go:") && strings.Contains(line, "lock the mutex before the delivery")
			})
		})
		mu.Unlock()
		_, err := call.Wait(t)
		fixture.RequireNoError(t, err)
	})
}
