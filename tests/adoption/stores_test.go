//go:build exhaustive

package adoption

import (
	"errors"
	"fmt"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

// This file has existing code without a remedy. Unless a function says otherwise, it uses wallet 1, and amounts of 10.

// A store is code that reads and writes through one handle.
type store func(db *gorm.DB, r *request) error

var forUpdate = clause.Locking{Strength: "UPDATE"}

// plain runs stores in sequence, on the shared handle.
func plain(stores ...store) func(*request) error {
	return func(r *request) error { return runStores(r.db(), r, stores) }
}

// inTransaction runs stores in sequence, in a transaction of the application.
func inTransaction(stores ...store) func(*request) error {
	return func(r *request) error {
		return r.db().Transaction(func(tx *gorm.DB) error { return runStores(tx, r, stores) })
	}
}

func runStores(db *gorm.DB, r *request, stores []store) error {
	for _, store := range stores {
		if err := store(db, r); err != nil {
			return err
		}
	}
	return nil
}

// sequence combines stores into one.
func sequence(stores ...store) store {
	return func(db *gorm.DB, r *request) error { return runStores(db, r, stores) }
}

// underMutex holds a plain mutex while stores run.
func underMutex(stores ...store) store {
	return func(db *gorm.DB, r *request) error {
		return r.withMutex(&r.mutexes[0], func() error { return runStores(db, r, stores) })
	}
}

// either gives the two requests different stores.
func either(first, second store) store {
	return func(db *gorm.DB, r *request) error { return []store{first, second}[r.number](db, r) }
}

func readAndSave(db *gorm.DB, _ *request) error {
	var wallet Wallet
	if err := db.Take(&wallet, 1).Error; err != nil {
		return err
	}
	wallet.Balance += 10
	return db.Save(&wallet).Error
}

func readWallet(db *gorm.DB, _ *request) error { return db.Take(&Wallet{}, 1).Error }

func checkAndSubtract(db *gorm.DB, r *request) error {
	var wallet Wallet
	if err := db.Take(&wallet, 1).Error; err != nil || wallet.Balance < 10 {
		return err
	}
	return errors.Join(credit(db, 1, -10), insertPayment(db, r))
}

func checkAndSettle(db *gorm.DB, _ *request) error {
	payment := Payment{ID: "pay_1"}
	if err := db.Take(&payment).Error; err != nil {
		return err
	}
	return settleIfPending(db, payment)
}

func settleIfPending(db *gorm.DB, payment Payment) error {
	if payment.Status != "pending" {
		return nil
	}
	return errors.Join(db.Model(&payment).Update("status", "paid").Error, credit(db, payment.WalletID, payment.Amount))
}

func renameAndSave(db *gorm.DB, _ *request) error {
	var wallet Wallet
	if err := db.Take(&wallet, 1).Error; err != nil {
		return err
	}
	wallet.Name = "new"
	return db.Save(&wallet).Error
}

// creditIfChanged makes a credit if the statement with that result has changed a row.
func creditIfChanged(db, result *gorm.DB) error {
	if result.Error != nil || result.RowsAffected == 0 {
		return result.Error
	}
	return credit(db, 1, 10)
}

func appendToLedger(db *gorm.DB, _ *request) error { return appendAfter(db, db) }

// appendAfter reads the ledger's last entry through reader, and adds one.
func appendAfter(reader, db *gorm.DB) error {
	var last Entry
	if err := reader.Where("wallet_id = 1").Order("id DESC").Limit(1).Find(&last).Error; err != nil {
		return err
	}
	return db.Create(&Entry{WalletID: 1, Balance: last.Balance + 10}).Error
}

func insertPayment(db *gorm.DB, r *request) error {
	return db.Create(&Payment{ID: r.paymentID(), WalletID: 1, Amount: 10}).Error
}

func (r *request) paymentID() string { return fmt.Sprint("new_", r.number) }

func firstOrCreatePayment(db *gorm.DB, r *request) error {
	return db.Attrs(Payment{ID: r.paymentID()}).FirstOrCreate(&Payment{}, Payment{WalletID: 1}).Error
}

func insertPaymentUnlessPresent(db *gorm.DB, _ *request) error {
	return db.Clauses(clause.OnConflict{DoNothing: true}).Create(&Payment{ID: "pay_1", WalletID: 1}).Error
}

// insertOnlyPayment enforces a limit of one payment for each wallet.
func insertOnlyPayment(db *gorm.DB, r *request) error {
	var count int64
	if err := db.Model(&Payment{}).Where("wallet_id = 1").Count(&count).Error; err != nil || count > 0 {
		return err
	}
	return insertPayment(db, r)
}

func storeSum(db *gorm.DB, _ *request) error {
	var sum int64
	if err := db.Model(&Payment{}).Where("wallet_id = 1").Pluck("sum(amount)", &sum).Error; err != nil {
		return err
	}
	return db.Model(&Wallet{ID: 1}).Update("balance", sum).Error
}

// appendToList treats the name as a list, as a JSON column would be.
func appendToList(db *gorm.DB, _ *request) error {
	var wallet Wallet
	if err := db.Take(&wallet, 1).Error; err != nil {
		return err
	}
	return db.Model(&wallet).Update("name", wallet.Name+"x").Error
}

func closeIfUnused(db *gorm.DB, _ *request) error {
	var count int64
	if err := db.Model(&Payment{}).Where("wallet_id = 1").Count(&count).Error; err != nil || count > 0 {
		return err
	}
	return db.Model(&Wallet{ID: 1}).Update("closed", true).Error
}

func insertIfOpen(db *gorm.DB, r *request) error {
	var wallet Wallet
	if err := db.Take(&wallet, 1).Error; err != nil || wallet.Closed {
		return err
	}
	return insertPayment(db, r)
}

func numberInvoice(db *gorm.DB, _ *request) error {
	var last int64
	if err := db.Model(&Invoice{}).Pluck("coalesce(max(number), 0)", &last).Error; err != nil {
		return err
	}
	return db.Create(&Invoice{Number: last + 1}).Error
}

// creditAndRecord needs the new balance, which an atomic UPDATE does not return.
func creditAndRecord(db *gorm.DB, _ *request) error {
	var wallet Wallet
	if err := db.Take(&wallet, 1).Error; err != nil {
		return err
	}
	return errors.Join(credit(db, 1, 10), db.Create(&Entry{WalletID: 1, Balance: wallet.Balance + 10}).Error)
}

// payInvoice has a conditional UPDATE after its check. The hook runs even if that changes no row.
func payInvoice(db *gorm.DB, _ *request) error {
	var invoice Invoice
	if err := db.Take(&invoice, 1).Error; err != nil || invoice.Status != "open" {
		return err
	}
	return db.Model(&Invoice{}).Where("id = 1 AND status = 'open'").Update("status", "paid").Error
}

func replacePayments(db *gorm.DB, r *request) error {
	return errors.Join(db.Where("wallet_id = 1").Delete(&Payment{}).Error, insertPayment(db, r))
}

// transfer moves 10 from wallet 1 to wallet 2 in one request, and 3 back in the other.
func transfer(db *gorm.DB, r *request) error {
	from := uint(1 + r.number)
	to := uint(2 - r.number)
	amount := []int64{10, 3}[r.number]
	if err := credit(db, from, -amount); err != nil {
		return err
	}
	return credit(db, to, amount)
}

// refund changes the payment, and adds an entry. It does not change the wallet.
func refund(db *gorm.DB, _ *request) error {
	if err := db.Model(&Payment{ID: "pay_1"}).Update("amount", 0).Error; err != nil {
		return err
	}
	return db.Create(&Entry{WalletID: 1}).Error
}

func insertEntry(db *gorm.DB, _ *request) error { return db.Create(&Entry{WalletID: 1}).Error }

// exportAfterCursor sends an email for each new entry. Its cursor is the balance of wallet 2.
func exportAfterCursor(db *gorm.DB, r *request) error {
	var found []Entry
	err := db.Where("id > (SELECT balance FROM wallets WHERE id = 2)").Order("id").Find(&found).Error
	for _, entry := range found {
		err = errors.Join(err, r.mailer.Send(r.ctx, ""), db.Model(&Wallet{ID: 2}).Update("balance", entry.ID).Error)
	}
	return err
}
