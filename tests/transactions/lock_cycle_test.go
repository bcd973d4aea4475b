package transactions

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// accountStore has one mutex per wallet, and never holds two of them.
type accountStore struct {
	db *gorm.DB
	mu [5]sync.RWMutex
}

func (s *accountStore) credit(ctx context.Context, id int) error {
	defer idempotency.Lock(ctx, &s.mu[id])()
	return fixture.CreditWallet(s.db.WithContext(ctx), id)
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
	if errors.Is(err, fixture.ErrNotAcknowledged) {
		return
	}
	isDeadlock := err != nil && strings.Contains(err.Error(), "deadlock between mutexes")
	if !isDeadlock || !idempotency.Transient(err) || idempotency.Decide(err) != idempotency.Pause {
		t.Errorf("got %v, want a transient deadlock error", err)
	}
}

// SQLite runs one handler at a time, so the tests with two handlers need row locks.

func TestLockCycleIsRetriedLikeADeadlock(t *testing.T) {
	t.Parallel()
	testdb.Require(t, testdb.RowLocks)
	for name, enter := range map[string]fixture.EntryPoint{
		"Handler": fixture.ViaRetryingHandler,
		"DoBatch": func(db *gorm.DB, id string, handler func(*gorm.DB) error) error {
			_, err := idempotency.DoBatch(db, "s", fixture.EventsOf(id), func(tx *gorm.DB, _ []idempotency.Event) error { return handler(tx) },
				idempotency.WithWait(time.Minute))
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				store := &accountStore{db: fixture.OpenWallets(t, fixture.DBOptions{})}
				meet := rendezvous()
				fixture.RequireNoError(t, fixture.RunConcurrently(2, func(i int) error {
					return enter(store.db, fmt.Sprint(i), func(tx *gorm.DB) error {
						if err := store.credit(tx.Statement.Context, 1+i); err != nil {
							return err
						}
						meet()
						return store.credit(tx.Statement.Context, 2-i)
					})
				}))
				fixture.AssertBalance(t, store.db, 1, 2)
				fixture.AssertBalance(t, store.db, 2, 2)
			}, testdb.RowLocks)
		})
	}
}

// The other code locks wallet 2 and then wallet 1, which is safe as long as the handler holds one mutex at a time.
func TestLockCycleWithCodeOutsideHandlersFailsTheDelivery(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &accountStore{db: fixture.OpenWallets(t, fixture.DBOptions{})}
		for _, outer := range []sync.Locker{&store.mu[2], store.mu[2].RLocker()} {
			meet := rendezvous()
			fixture.RequireNoError(t, fixture.RunConcurrently(2, func(i int) error {
				if i == 0 {
					defer idempotency.Lock(t.Context(), outer)()
					meet()
					return store.credit(t.Context(), 1)
				}
				assertLockCycle(t, fixture.ViaDo(store.db, "e", func(tx *gorm.DB) error {
					err := store.credit(tx.Statement.Context, 1)
					meet()
					return errors.Join(err, store.credit(tx.Statement.Context, 2))
				}))
				return nil
			}))
		}
		fixture.AssertBalance(t, store.db, 1, 2)
		fixture.AssertBalance(t, store.db, 2, 0)
	})
}

func TestLockCycleWithAnIndependentInnerDeliveryFails(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &accountStore{db: fixture.OpenWallets(t, fixture.DBOptions{})}
		credit := func(tx *gorm.DB) error { return store.credit(tx.Statement.Context, 1) }
		assertLockCycle(t, fixture.ViaDo(store.db, "outer", func(tx *gorm.DB) error {
			return errors.Join(credit(tx), fixture.ViaDo(store.db.WithContext(idempotency.WithoutScope(tx.Statement.Context)), "inner", credit))
		}))
		fixture.AssertBalance(t, store.db, 1, 1)
	}, testdb.RowLocks)
}
