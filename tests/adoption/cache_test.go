//go:build exhaustive

package adoption

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// This file has the scenarios of a store that caches wallet 1, and takes no context.

// Cache is an application's existing cache. It drops a load that a change has overtaken, because that race does not
// depend on adoption, and would hide the ones that do.
type Cache struct {
	mu      sync.Mutex
	wallets map[uint]Wallet
	changes int
}

func newCache() *Cache { return &Cache{wallets: map[uint]Wallet{}} }

func (c *Cache) GetOrLoad(id uint, load func(uint) (Wallet, error)) (Wallet, error) {
	c.mu.Lock()
	wallet, found := c.wallets[id]
	changes := c.changes
	c.mu.Unlock()
	if found {
		return wallet, nil
	}

	wallet, err := load(id)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil && c.changes == changes {
		c.wallets[id] = wallet
	}
	return wallet, err
}

func (c *Cache) Set(wallet Wallet) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.changes++
	c.wallets[wallet.ID] = wallet
}

func (c *Cache) Delete(id uint) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.changes++
	delete(c.wallets, id)
}

// walletStore returns the store. Its handle has no handler's context, and only makes its statements steps of the request.
func (r *request) walletStore() *WalletStore {
	return &WalletStore{db: r.gormDB.WithContext(context.WithValue(context.Background(), requestKey{}, r)), cache: r.cache}
}

// A getter returns wallet 1, and a crediter adds 10 to it.
type (
	getter   func(*request) (Wallet, error)
	crediter func(*request) error
)

func printedGet(r *request) (Wallet, error) { return r.walletStore().Get(1) }
func printedCredit(r *request) error        { return r.walletStore().Credit(1, 10) }

// alwaysCachedGet is the getter before adoption.
func alwaysCachedGet(r *request) (Wallet, error) { return r.cache.GetOrLoad(1, r.walletStore().load) }

// creditAndDelete is the write before adoption.
func creditAndDelete(r *request) error {
	defer r.cache.Delete(1)
	return credit(r.walletStore().db, 1, 10)
}

// creditAndDeleteInTransaction calls OnCommit before the store's own transaction has ended.
func creditAndDeleteInTransaction(r *request) error {
	return r.walletStore().db.Transaction(func(tx *gorm.DB) error {
		defer r.step()
		return errors.Join(credit(tx, 1, 10), idempotency.OnCommit(context.Background(), func(context.Context) { r.cache.Delete(1) }))
	})
}

// writeThrough saves the cached balance plus 10, and updates the entry.
func writeThrough(r *request) error {
	wallet, err := alwaysCachedGet(r)
	if err != nil {
		return err
	}
	wallet.Balance += 10
	defer r.cache.Set(wallet)
	return r.walletStore().db.Save(&wallet).Error
}

// writeThroughOnCommit updates the entry after the commit, with the row that it has read under its lock.
func writeThroughOnCommit(r *request) error {
	var wallet Wallet
	err := r.walletStore().db.Transaction(func(tx *gorm.DB) error {
		return errors.Join(credit(tx, 1, 10), tx.Take(&wallet, 1).Error)
	})
	if err != nil {
		return err
	}
	return idempotency.OnCommit(context.Background(), func(context.Context) {
		r.step()
		r.cache.Set(wallet)
	})
}

// creditAndGrant inserts an entry if the wallet has funds after its own credit, as it always should.
func creditAndGrant(add crediter, get getter) func(*request) error {
	return func(r *request) error {
		if err := add(r); err != nil {
			return err
		}
		if wallet, err := get(r); err != nil || wallet.Balance == 0 {
			return err
		}
		return r.walletStore().db.Create(&Entry{WalletID: 2}).Error
	}
}

// creditAndFail reads its own credit, and then fails. A handler's delivery rolls back, and unwrapped code undoes the credit.
func creditAndFail(add crediter, get getter) func(*request) error {
	return func(r *request) error {
		if err := add(r); err != nil {
			return err
		}
		if _, err := get(r); err != nil || r.wrapped {
			return err
		}
		return r.walletStore().Credit(1, -10)
	}
}

// deliverAndRollBack fails a delivery after all of its work. The event is never redelivered.
func deliverAndRollBack(r *request, handler func(*gorm.DB) error) error {
	err := deliverPlainly(r, func(tx *gorm.DB) error {
		if err := handler(tx); err != nil {
			return err
		}
		return idempotency.ErrSkip
	})
	if !errors.Is(err, idempotency.ErrSkip) {
		return fmt.Errorf("the delivery did not fail at its end: %w", err)
	}
	return nil
}

// besideReader lets one request write, while the other reads.
func besideReader(add crediter) func(*request) error {
	return plain(either(func(_ *gorm.DB, r *request) error { return add(r) }, fillCache))
}

func fillCache(_ *gorm.DB, r *request) error {
	_, err := printedGet(r)
	return err
}

// cachedBalance is the balance of wallet 1 that the next request gets from the store: see cached.
const cachedBalance = "SELECT balance FROM wallets WHERE id = 2"

// cached makes programs end by recording cachedBalance. Each starts with beforehand, if that is not nil.
func cached(beforehand store, programs ...program) []program {
	for i := range programs {
		programs[i].beforehand = beforehand
		programs[i].afterwards = func(db *gorm.DB, r *request) error {
			wallet, err := printedGet(r)
			return errors.Join(err, db.Model(&Wallet{ID: 2}).Update("balance", wallet.Balance).Error)
		}
	}
	return programs
}

var (
	withOtherCode  = []pairing{handlerAndUnwrapped}
	cacheScenarios = []scenario{{
		name:     "cache read after a write",
		totals:   map[string]int64{balance: 20, cachedBalance: 20, entries: 2},
		remedies: cached(fillCache, program{name: "Get and Credit", code: creditAndGrant(printedCredit, printedGet)}),
		twins:    cached(fillCache, program{name: "only OnCommit", code: creditAndGrant(printedCredit, alwaysCachedGet), faults: silently}),
	}, {
		name:     "cache after a rollback",
		totals:   map[string]int64{balance: 0, cachedBalance: 0},
		remedies: cached(nil, program{name: "Get and Credit", code: creditAndFail(printedCredit, printedGet), deliver: deliverAndRollBack}),
		twins: cached(nil,
			program{name: "no remedy", code: creditAndFail(creditAndDelete, alwaysCachedGet), deliver: deliverAndRollBack, faults: silently},
			program{name: "only OnCommit", code: creditAndFail(printedCredit, alwaysCachedGet), deliver: deliverAndRollBack, faults: silently},
		),
	}, {
		name:     "write-through cache and a retry",
		totals:   map[string]int64{balance: 10, cachedBalance: 10},
		remedies: cached(fillCache, program{name: "Credit", code: besideReader(printedCredit), deliver: deliverAfterRollback}),
		twins:    cached(fillCache, program{name: "no remedy", code: besideReader(writeThrough), deliver: deliverAfterRollback, faults: silently}),
	}, {
		name:     "write-through cache and two writers",
		totals:   map[string]int64{balance: 20, cachedBalance: 20},
		remedies: cached(fillCache, program{name: "Credit", code: printedCredit}),
		twins:    cached(fillCache, program{name: "update the entry in OnCommit", code: writeThroughOnCommit, faults: silently}),
	}, {
		name:   "cache filled before the commit",
		totals: map[string]int64{balance: 10, cachedBalance: 10},
		remedies: cached(nil,
			program{name: "Credit", code: besideReader(printedCredit), pairings: []pairing{handlerAndUnwrapped, beforeAdoption}},
			program{name: "OnCommit inside the store's transaction", code: onlyWriterWrapped(creditAndDeleteInTransaction), pairings: withOtherCode},
		),
		twins: cached(nil,
			program{name: "only InHandler", code: besideReader(creditAndDelete), pairings: withOtherCode, faults: silently},
			program{
				name:     "OnCommit inside the store's transaction, outside a handler",
				code:     besideReader(creditAndDeleteInTransaction),
				pairings: []pairing{beforeAdoption},
				faults:   silently,
			},
		),
	}}
)

// onlyWriterWrapped lets the handler write, while the unwrapped request reads.
func onlyWriterWrapped(add crediter) func(*request) error {
	return inHandlersOnly(add, plain(fillCache))
}

// The guide's race test for a cache has a read as its second function.
func TestOverlapFindsAnEntryThatIsDeletedTooEarly(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for name, test := range map[string]struct {
			credit     crediter
			wantCached int64
		}{
			"with OnCommit":    {credit: printedCredit, wantCached: 10},
			"without OnCommit": {credit: creditAndDelete, wantCached: 0},
		} {
			d := newDatabase(t)
			d.reset()
			r := &request{application: newApplication(t, d, sql.LevelDefault)}
			r.cache = newCache()
			first, second := gormtest.Overlap(t, r.gormDB,
				func(ctx context.Context) error {
					_, err := idempotency.Do(r.gormDB.WithContext(ctx), "shop", "e", nil, func(*gorm.DB) error { return test.credit(r) })
					return err
				},
				func(context.Context) error { return fillCache(r.gormDB, r) },
			)
			wallet, err := printedGet(r)
			requireNoError(t, errors.Join(first, second, err))
			if wallet.Balance != test.wantCached || d.number(balance) != 10 {
				t.Errorf("%s: got the cached balance %d and the stored one %d, want %d and 10", name, wallet.Balance, d.number(balance), test.wantCached)
			}
		}
	}, testdb.RowLocks)
}
