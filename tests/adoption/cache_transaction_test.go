//go:build exhaustive

package adoption

import (
	"context"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// This file has the scenarios of an application's transaction around a store with a cache. With neither request wrapped,
// they show the first of two deploys, and also a writer that is never wrapped, such as a cancel endpoint.

// cacheAdvice is a way to begin a transaction around the store, and to read wallet 1 in it.
type cacheAdvice struct {
	transaction func(s *WalletStore, id uint, calls func(*gorm.DB, *WalletStore) error) error
	get         func(s *WalletStore, id uint) (Wallet, error)
}

var (
	printedAdvice    = cacheAdvice{transaction: (*WalletStore).Transaction, get: (*WalletStore).Get}
	noSecondDeletion = cacheAdvice{transaction: leaveDeletionToStore, get: (*WalletStore).Get}
	onlyInHandler    = cacheAdvice{transaction: (*WalletStore).Transaction, get: bypassOnlyInHandler}
)

func leaveDeletionToStore(s *WalletStore, _ uint, calls func(*gorm.DB, *WalletStore) error) error {
	return s.db.Transaction(func(tx *gorm.DB) error { return calls(tx, &WalletStore{db: tx, cache: s.cache}) })
}

func bypassOnlyInHandler(s *WalletStore, id uint) (Wallet, error) {
	if idempotency.InHandler(context.Background()) {
		return s.load(id)
	}
	return s.cache.GetOrLoad(id, s.load)
}

// creditThen credits wallet 1 in a transaction, and runs rest before its commit.
func (a cacheAdvice) creditThen(r *request, rest func(*WalletStore) error) error {
	defer r.step()
	return a.transaction(r.walletStore(), 1, func(_ *gorm.DB, s *WalletStore) error {
		if err := s.Credit(1, 10); err != nil {
			return err
		}
		r.step() // The store has called OnCommit.
		return rest(s)
	})
}

func (a cacheAdvice) credit(r *request) error {
	return a.creditThen(r, func(*WalletStore) error { return nil })
}

// creditAndGrant inserts an entry if the wallet has funds after its own credit, as it always should.
func (a cacheAdvice) creditAndGrant(r *request) error {
	return a.creditThen(r, func(s *WalletStore) error {
		if wallet, err := a.get(s, 1); err != nil || wallet.Balance == 0 {
			return err
		}
		return s.db.Create(&Entry{WalletID: 2}).Error
	})
}

// creditAndRollBack reads its own credit, and then rolls the transaction back.
func (a cacheAdvice) creditAndRollBack(r *request) error {
	errRejected := errors.New("rejected")
	err := a.creditThen(r, func(s *WalletStore) error {
		if _, err := a.get(s, 1); err != nil {
			return err
		}
		return errRejected
	})
	if errors.Is(err, errRejected) {
		return nil
	}
	return err
}

// besideWriter lets one request run code, while the other credits the wallet.
func besideWriter(code func(*request) error) func(*request) error {
	return func(r *request) error {
		if r.number == 0 {
			return code(r)
		}
		return printedAdvice.credit(r)
	}
}

var (
	inEveryDeploy   = []pairing{beforeAdoption, handlerAndUnwrapped, twoHandlers}
	withoutHandlers = []pairing{beforeAdoption}

	cacheTransactionScenarios = []scenario{{
		name:   "cache filled before the commit of an outer transaction",
		totals: map[string]int64{balance: 10, cachedBalance: 10},
		remedies: cached(fillCache,
			program{name: "Transaction", code: besideReader(printedAdvice.credit), pairings: inEveryDeploy},
			program{name: "no second deletion, in a handler", code: onlyWriterWrapped(noSecondDeletion.credit), pairings: withOtherCode},
		),
		twins: cached(fillCache,
			program{name: "no second deletion", code: besideReader(noSecondDeletion.credit), pairings: withoutHandlers, faults: silently},
		),
	}, {
		name:   "cache read in an outer transaction",
		totals: map[string]int64{balance: 10, cachedBalance: 10, entries: 1},
		remedies: cached(fillCache,
			program{name: "Get and Transaction", code: besideReader(printedAdvice.creditAndGrant), pairings: inEveryDeploy},
		),
		twins: cached(fillCache,
			program{name: "only InHandler", code: besideReader(onlyInHandler.creditAndGrant), pairings: withoutHandlers, faults: silently},
		),
	}, {
		name:   "cache after the rollback of an outer transaction",
		totals: map[string]int64{balance: 10, cachedBalance: 10},
		remedies: cached(fillCache,
			program{name: "Get and Transaction", code: besideWriter(printedAdvice.creditAndRollBack), pairings: inEveryDeploy},
		),
		twins: cached(fillCache, program{
			name:     "only InHandler",
			code:     besideWriter(onlyInHandler.creditAndRollBack),
			pairings: []pairing{beforeAdoption, handlerAndUnwrapped},
			faults:   silently,
		}),
	}}
)
