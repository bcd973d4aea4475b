package tests

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// accountStore has one mutex per wallet, and never holds two of them.
type accountStore struct {
	db *gorm.DB
	mu [5]sync.RWMutex
}

func (s *accountStore) credit(ctx context.Context, id int) error {
	defer idempotency.Lock(ctx, &s.mu[id])()
	return creditWallet(s.db.WithContext(ctx), id)
}

// rendezvous returns a function whose first two callers wait for each other.
func rendezvous() (meet func()) {
	var arrived atomic.Int32
	both := make(chan struct{})
	return func() {
		if arrived.Add(1) == 2 {
			close(both)
		}
		<-both
	}
}

func assertLockCycle(t *testing.T, err error) {
	t.Helper()
	if errors.Is(err, errNotAcknowledged) {
		return
	}
	isDeadlock := err != nil && strings.Contains(err.Error(), "deadlock between mutexes")
	if !isDeadlock || !idempotency.Transient(err) || idempotency.Decide(err) != idempotency.Pause {
		t.Errorf("got %v, want a transient deadlock error", err)
	}
}

// SQLite runs one handler at a time, so the tests with two handlers need row locks.

func TestLockCycleFailsOneDelivery(t *testing.T) {
	t.Parallel()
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

func TestLockCycleIsRetriedLikeADeadlock(t *testing.T) {
	t.Parallel()
	for name, enter := range map[string]entryPoint{
		"Handler": viaRetryingHandler,
		"DoBatch": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
			_, err := idempotency.DoBatch(db, "s", eventsOf(id), func(tx *gorm.DB, _ []idempotency.Event) error { return handler(tx) },
				idempotency.WithWait(time.Minute))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				store := &accountStore{db: openWallets(t, dbOptions{})}
				meet := rendezvous()
				requireNoError(t, runConcurrently(2, func(i int) error {
					return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error {
						if err := store.credit(tx.Statement.Context, 1+i); err != nil {
							return err
						}
						meet()
						return store.credit(tx.Statement.Context, 2-i)
					})
				}))
				assertBalance(t, store.db, 1, 2)
				assertBalance(t, store.db, 2, 2)
			}, testdb.RowLocks)
		})
	}
}

// The other code locks wallet 2 and then wallet 1, which is safe as long as the handler holds one mutex at a time.
func TestLockCycleWithCodeOutsideHandlersFailsTheDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &accountStore{db: openWallets(t, dbOptions{})}
		for _, outer := range []sync.Locker{&store.mu[2], store.mu[2].RLocker()} {
			meet := rendezvous()
			requireNoError(t, runConcurrently(2, func(i int) error {
				if i == 0 {
					defer idempotency.Lock(t.Context(), outer)()
					meet()
					return store.credit(t.Context(), 1)
				}
				assertLockCycle(t, viaDo(store.db, "e", func(tx *gorm.DB) error {
					err := store.credit(tx.Statement.Context, 1)
					meet()
					return errors.Join(err, store.credit(tx.Statement.Context, 2))
				}))
				return nil
			}))
		}
		assertBalance(t, store.db, 1, 2)
		assertBalance(t, store.db, 2, 0)
	})
}

func TestLockCycleWithAnIndependentInnerDeliveryFails(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &accountStore{db: openWallets(t, dbOptions{})}
		credit := func(tx *gorm.DB) error { return store.credit(tx.Statement.Context, 1) }
		assertLockCycle(t, viaDo(store.db, "outer", func(tx *gorm.DB) error {
			return errors.Join(credit(tx), viaDo(store.db.WithContext(idempotency.WithoutScope(tx.Statement.Context)), "inner", credit))
		}))
		assertBalance(t, store.db, 1, 1)
	}, testdb.RowLocks)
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

func TestSessionLockReleasedAfterAWriteIsLoggedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		logs := &logRecorder{}
		db := openDB(t, dbOptions{gorm: gorm.Config{Logger: logs}})
		lock := perDatabase[string]{postgres: "SELECT pg_advisory_lock(7)", mysql: "SELECT GET_LOCK(DATABASE(), 10)"}.of(t)
		unlock := perDatabase[string]{postgres: "SELECT pg_catalog.pg_advisory_unlock(7)", mysql: "DO release_lock (DATABASE())"}.of(t)
		requireNoError(t, viaDo(db, "before the write", func(tx *gorm.DB) error {
			return errors.Join(tx.Exec(lock).Error, tx.Exec(unlock).Error, writeOrder(tx), tx.Exec("SELECT 'RELEASE_LOCK(1)'").Error)
		}))
		assertWarnings(t, logs)
		for _, id := range []string{"first", "second"} {
			requireNoError(t, viaDo(db, id, func(*gorm.DB) error {
				return db.Connection(func(conn *gorm.DB) error {
					conn = conn.Session(&gorm.Session{NewDB: true})
					return errors.Join(conn.Exec(lock).Error, writeOrder(conn), conn.Exec(unlock).Error)
				})
			}))
		}
		assertWarnings(t, logs, "released a session lock")
	}, testdb.Server, testdb.GoroutineFallback)
}
