package transactions

import (
	"context"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestLockIsHeldUntilTheTransactionEnds(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{})}
		for name, end := range map[string]func() error{
			"commit":   func() error { return nil },
			"rollback": func() error { return fixture.ErrRollback },
			"panic":    func() error { panic(fixture.ErrRollback) },
		} {
			func() {
				defer func() { _ = recover() }()
				_ = enter(store.DB, name, func(tx *gorm.DB) error {
					idempotency.Lock(tx.Statement.Context, store.Mutex.RLocker())()
					fixture.RequireNoError(t, store.Credit(tx.Statement.Context))
					if store.Unlocked() {
						t.Error("the mutex is unlocked before the transaction has ended")
					}
					return end()
				})
			}()
			fixture.Eventually(t, "the mutex is unlocked after a "+name, store.Unlocked)
		}
		fixture.AssertBalance(t, store.DB, 1, 1)
	})
}

func TestLockExcludesGoroutinesOfOneHandler(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{})}
		fixture.RequireNoError(t, fixture.ViaDo(store.DB, "e", func(tx *gorm.DB) error {
			fixture.RequireNoError(t, idempotency.AfterCommit(tx, func(ctx context.Context) { fixture.RequireNoError(t, store.Credit(ctx)) }))
			return fixture.RunConcurrently(20, func(int) error {
				defer idempotency.Lock(tx.Statement.Context, &store.Mutex)()
				return store.Credit(tx.Statement.Context)
			})
		}))
		fixture.AssertBalance(t, store.DB, 1, 21)
	})
}

func TestLockLastsForTheCallersTransaction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{})}
		outsider := make(chan error, 1)
		fixture.RequireNoError(t, store.DB.Transaction(func(tx *gorm.DB) error {
			for _, id := range []string{"a", "b"} {
				fixture.RequireNoError(t, fixture.ViaDo(tx, id, func(tx *gorm.DB) error { return store.Credit(tx.Statement.Context) }))
			}
			if store.Unlocked() {
				t.Error("the mutex is unlocked before the caller has committed")
			}
			go func() { outsider <- store.Credit(t.Context()) }()
			defer idempotency.Lock(t.Context(), &store.Mutex)()
			return fixture.CreditWallet(tx, 1)
		}))
		fixture.RequireNoError(t, <-outsider)
		fixture.AssertBalance(t, store.DB, 1, 4)
	})
}

func TestLockEndsWithABrokenTransactionOfTheCaller(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		admin := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		store := &fixture.WalletStore{DB: fixture.OpenWallets(t, fixture.DBOptions{DSN: dsn})}

		for _, result := range []error{nil, fixture.ErrRollback} {
			err := store.DB.Transaction(func(tx *gorm.DB) error {
				fixture.RequireNoError(t, fixture.ViaDo(tx, "e", func(tx *gorm.DB) error { return store.Credit(tx.Statement.Context) }))
				fixture.KillSession(t, admin, uint32(fixture.SessionID(t, tx)))
				return result
			})
			if err == nil || !store.Unlocked() {
				t.Fatalf("got error %v and unlocked %t, want an error and true", err, store.Unlocked())
			}
		}
	}, testdb.Server)
}
