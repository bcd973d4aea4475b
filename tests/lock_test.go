package tests

import (
	"context"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// walletStore is correct in a single process, because of its mutex.
type walletStore struct {
	mu sync.RWMutex
	db *gorm.DB
}

func (s *walletStore) credit(ctx context.Context) error {
	defer idempotency.Lock(ctx, &s.mu)()
	return s.db.WithContext(ctx).Transaction(func(tx *gorm.DB) error { return creditWallet(tx, 1) })
}

func (s *walletStore) unlocked() bool {
	if !s.mu.TryLock() {
		return false
	}
	defer s.mu.Unlock()
	return true
}

func TestLockIsHeldUntilTheTransactionEnds(t *testing.T) {
	t.Parallel()
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		store := &walletStore{db: openWallets(t, dbOptions{})}
		for name, end := range map[string]func() error{
			"commit":   func() error { return nil },
			"rollback": func() error { return errRollback },
			"panic":    func() error { panic(errRollback) },
		} {
			func() {
				defer func() { _ = recover() }()
				_ = enter(store.db, name, func(tx *gorm.DB) error {
					idempotency.Lock(tx.Statement.Context, store.mu.RLocker())()
					requireNoError(t, store.credit(tx.Statement.Context))
					if store.unlocked() {
						t.Error("the mutex is unlocked before the transaction has ended")
					}
					return end()
				})
			}()
			eventually(t, "the mutex is unlocked after a "+name, store.unlocked)
		}
		assertBalance(t, store.db, 1, 1)
	})
}

func TestLockExcludesGoroutinesOfOneHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &walletStore{db: openWallets(t, dbOptions{})}
		requireNoError(t, viaDo(store.db, "e", func(tx *gorm.DB) error {
			requireNoError(t, idempotency.AfterCommit(tx, func(ctx context.Context) { requireNoError(t, store.credit(ctx)) }))
			return runConcurrently(20, func(int) error {
				defer idempotency.Lock(tx.Statement.Context, &store.mu)()
				return store.credit(tx.Statement.Context)
			})
		}))
		assertBalance(t, store.db, 1, 21)
	})
}

func TestLockLastsForTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &walletStore{db: openWallets(t, dbOptions{})}
		outsider := make(chan error, 1)
		requireNoError(t, store.db.Transaction(func(tx *gorm.DB) error {
			for _, id := range []string{"a", "b"} {
				requireNoError(t, viaDo(tx, id, func(tx *gorm.DB) error { return store.credit(tx.Statement.Context) }))
			}
			if store.unlocked() {
				t.Error("the mutex is unlocked before the caller has committed")
			}
			go func() { outsider <- store.credit(t.Context()) }()
			defer idempotency.Lock(t.Context(), &store.mu)()
			return creditWallet(tx, 1)
		}))
		requireNoError(t, <-outsider)
		assertBalance(t, store.db, 1, 4)
	})
}

func TestLockEndsWithABrokenTransactionOfTheCaller(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := openDB(t, dbOptions{dsn: dsn})
		store := &walletStore{db: openWallets(t, dbOptions{dsn: dsn})}

		for _, result := range []error{nil, errRollback} {
			err := store.db.Transaction(func(tx *gorm.DB) error {
				requireNoError(t, viaDo(tx, "e", func(tx *gorm.DB) error { return store.credit(tx.Statement.Context) }))
				killSession(t, admin, uint32(sessionID(t, tx)))
				return result
			})
			if err == nil || !store.unlocked() {
				t.Fatalf("got error %v and unlocked %t, want an error and true", err, store.unlocked())
			}
		}
	}, testdb.Server)
}
