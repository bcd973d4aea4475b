package tests

import (
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// wallet is a row that handlers compete for.
type wallet struct {
	ID        int `gorm:"primaryKey;autoIncrement:false"`
	Balance   int
	UpdatedAt time.Time
}

// openWallets opens a database with the empty wallets 1 and 2.
func openWallets(t *testing.T, options dbOptions) *gorm.DB {
	t.Helper()
	db := openDB(t, options)
	requireNoError(t, db.Migrator().CreateTable(&wallet{}))
	requireNoError(t, db.Create([]wallet{{ID: 1}, {ID: 2}}).Error)
	return db
}

// openLockedWallet is openWallets on one connection, while another process holds wallet 1. commit adds 100 to it.
func openLockedWallet(t *testing.T, options dbOptions) (db *gorm.DB, commit func()) {
	t.Helper()
	options.dsn = testdb.Of(t).DSN(t)
	options.maxConns = 1
	db = openWallets(t, options)
	holder := openDB(t, dbOptions{dsn: options.dsn}).Begin()
	t.Cleanup(func() { holder.Rollback() })
	mustExec(t, holder, "UPDATE wallets SET balance = balance + 100 WHERE id = 1")
	return db, func() { assertNoError(t, holder.Commit().Error) }
}

// creditWallet reads a balance and writes it back, so it loses updates unless the caller holds a lock.
func creditWallet(db *gorm.DB, id int) error {
	var w wallet
	if err := db.Take(&w, id).Error; err != nil {
		return err
	}
	return db.Model(&w).Update("balance", w.Balance+1).Error
}

func assertBalance(t *testing.T, db *gorm.DB, id, want int) {
	t.Helper()
	if got := queryValue[int](t, db, "SELECT balance FROM wallets WHERE id = ?", id); got != want {
		t.Errorf("wallet %d: got balance %d, want %d", id, got, want)
	}
}
