//go:build exhaustive

package adoption

import (
	"context"
	"errors"
	"log"
	"net/http"
	"net/url"
	"sync"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// This file has the code that the manual prints or describes. TestCodeIsAsPrinted compares the printed parts. Statements have a
// function around them.

func serveOrder(w http.ResponseWriter, r *http.Request, gormDB *gorm.DB, shop *Shop, eventID string, body []byte) {
	ctx := context.WithoutCancel(r.Context()) // Finish even if the sender stops waiting.
	result, err := idempotency.Wrap(gormDB).WithContext(ctx).Idempotent("orders", eventID, body, func(tx *gorm.DB) error {
		order, err := shop.PlaceOrder(tx.Statement.Context, body) // your existing code
		if errors.Is(err, ErrSoldOut) {
			return idempotency.Respond(tx, http.StatusUnprocessableEntity, "sold out") // For a webhook, use 2xx.
		}
		if err != nil {
			return err
		}
		return idempotency.Respond(tx, http.StatusCreated, order) // For an empty 200, return nil.
	})
	if err != nil {
		log.Printf("event %q: %v", eventID, err) // By default, the library does not store the error's text.
		webhook.Error(w, r, err)                 // The status tells the sender whether to retry.
		return
	}
	webhook.WriteResult(w, result)
}

func formPayload(form url.Values) []byte {
	return []byte(form.Get("trade") + " " + form.Get("amount"))
}

func payloadWithURL(r *http.Request, body []byte) []byte {
	return append([]byte(r.URL.RequestURI()+"\n"), body...)
}

func savePayment(gormDB *gorm.DB, payment *Payment) error {
	tx := gormDB.Begin()
	if tx.Error != nil {
		return tx.Error
	}
	defer tx.Rollback() // Runs after an early return or a panic, and changes nothing after Commit.

	if payment.Amount == 0 {
		return nil
	}
	if err := tx.Create(payment).Error; err != nil {
		return err
	}
	return tx.Commit().Error
}

// credit returns gorm.ErrRecordNotFound if the wallet does not exist. amount must not be zero.
func credit(tx *gorm.DB, id uint, amount int64) error {
	update := tx.Model(&Wallet{}).Where("id = ?", id).Update("balance", gorm.Expr("balance + ?", amount))
	if update.Error == nil && update.RowsAffected == 0 {
		return gorm.ErrRecordNotFound
	}
	return update.Error
}

// withdraw returns false if the funds are too low. amount must be positive.
func withdraw(tx *gorm.DB, id uint, amount int64) (bool, error) {
	update := tx.Model(&Wallet{}).Where("id = ? AND balance >= ?", id, amount).Update("balance", gorm.Expr("balance - ?", amount))
	return update.RowsAffected == 1, update.Error
}

// finishPayment returns false unless the payment was pending.
func finishPayment(tx *gorm.DB, id, status string) (bool, error) {
	update := tx.Model(&Payment{}).Where("id = ? AND status = ?", id, "pending").Update("status", status)
	return update.RowsAffected == 1, update.Error
}

func rename(tx *gorm.DB, id uint, name string) error {
	return tx.Model(&Wallet{}).Where("id = ?", id).Update("name", name).Error
}

// findOrCreateCustomer needs a unique index on email. Merge any duplicate rows before you add it.
func findOrCreateCustomer(tx *gorm.DB, email string) (customer Customer, err error) {
	if found := tx.Limit(1).Find(&customer, "email = ?", email); found.Error != nil || found.RowsAffected == 1 {
		return customer, found.Error
	}
	if err := tx.Clauses(clause.OnConflict{DoNothing: true}).Create(&Customer{Email: email}).Error; err != nil {
		return customer, err
	}
	err = tx.Take(&customer, "email = ?", email).Error
	return customer, err
}

// lockWallet waits for the wallet's other writers, and makes later ones wait until tx has ended.
func lockWallet(tx *gorm.DB, id uint) (wallet Wallet, err error) {
	err = tx.Clauses(clause.Locking{Strength: "UPDATE"}).Take(&wallet, "id = ?", id).Error
	return wallet, err
}

// addEntry works inside and outside handlers.
func addEntry(gormDB *gorm.DB, walletID uint, amount int64) error {
	return gormDB.Transaction(func(tx *gorm.DB) error {
		if _, err := lockWallet(tx, walletID); err != nil {
			return err
		}
		var last Entry
		if err := tx.Where("wallet_id = ?", walletID).Order("id DESC").Limit(1).Find(&last).Error; err != nil {
			return err
		}
		return tx.Create(&Entry{WalletID: walletID, Balance: last.Balance + amount}).Error
	})
}

// sendReceipt sends after the handler's commit. Outside a handler, it sends immediately, so call it after any transaction.
func sendReceipt(ctx context.Context, mailer Mailer, orderID string) error {
	return idempotency.OnCommit(ctx, func(ctx context.Context) {
		if err := mailer.Send(ctx, orderID); err != nil { // or submit a job
			log.Printf("receipt of order %q: %v", orderID, err)
		}
	})
}

type WalletStore struct {
	db    *gorm.DB
	cache *Cache // your existing cache
}

func (s *WalletStore) Get(id uint) (Wallet, error) {
	_, inTransaction := s.db.Statement.ConnPool.(gorm.TxCommitter)
	if inTransaction || idempotency.InHandler(context.Background()) {
		return s.load(id)
	}
	return s.cache.GetOrLoad(id, s.load)
}

func (s *WalletStore) load(id uint) (wallet Wallet, err error) {
	err = s.db.Take(&wallet, "id = ?", id).Error
	return wallet, err
}

func (s *WalletStore) Credit(id uint, amount int64) error {
	if err := credit(s.db, id, amount); err != nil {
		return err
	}
	return s.forget(id)
}

func (s *WalletStore) forget(id uint) error {
	return idempotency.OnCommit(context.Background(), func(context.Context) { s.cache.Delete(id) })
}

// Transaction groups calls that change one wallet. Give tx to any other store that they use.
func (s *WalletStore) Transaction(id uint, calls func(tx *gorm.DB, wallets *WalletStore) error) error {
	err := s.db.Transaction(func(tx *gorm.DB) error {
		return calls(tx, &WalletStore{db: tx, cache: s.cache})
	})
	if err != nil {
		return err
	}
	return s.forget(id) // again, after the commit
}

// replay is what the handler returns after it has found a finished request in your table.
func replay(tx *gorm.DB, status int, body []byte) error {
	return idempotency.RespondRaw(tx, status, http.Header{"Content-Type": {"application/json"}}, body)
}

func deliverLocked(ctx context.Context, db *idempotency.DB, mu sync.Locker, id string, body []byte,
	handler func(*gorm.DB) error) (*idempotency.Result, error) {
	mu.Lock()
	defer mu.Unlock()
	return db.WithContext(ctx).Idempotent("shop", id, body, handler)
}

func newDeliver(newRequest func(event int) *http.Request) gormtest.Deliver {
	deliver := gormtest.Serve(func(gormDB *gorm.DB) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			server := NewServer(gormDB) // your constructor
			defer server.Close()
			server.ServeHTTP(w, r)
		})
	}, newRequest) // func(event int) *http.Request
	return deliver
}

const (
	postgresLiveIndex = "CREATE UNIQUE INDEX customers_email ON customers (email) WHERE deleted_at IS NULL"
	mysqlLiveIndex    = "ALTER TABLE customers ADD live_email varchar(191) AS (IF(deleted_at IS NULL, email, NULL)), ADD UNIQUE (live_email)"
)
