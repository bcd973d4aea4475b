//go:build exhaustive

package docs

import (
	"path/filepath"
	"strings"
	"testing"
)

// walletService is existing code with a status check and a read-and-save. The variable REMEDIES selects its remedies.
const walletService = `package main

import ("context"; "errors"; "fmt"; "os"; "strings"; "testing"; "gorm.io/gorm"
	"github.com/gorm-idempotency/idempotency"; "github.com/gorm-idempotency/idempotency/gormtest")

type Wallet struct { ID uint; Balance int64 }
type Payment struct { ID, Status string; WalletID uint; Amount int64 }

func has(remedy string) bool { return strings.Contains(os.Getenv("REMEDIES"), remedy) }

func receivePayment(ctx context.Context, db *gorm.DB, eventID, paymentID string) (*idempotency.Result, error) {
	return idempotency.Wrap(db).WithContext(ctx).Idempotent("bank", eventID, nil, func(tx *gorm.DB) error {
		if has("lock") {
			if err := lockWallet(tx, 1); err != nil {
				return err
			}
		}
		return settle(db, paymentID)
	})
}

func settle(db *gorm.DB, id string) error {
	payment := Payment{ID: id}
	if err := db.Take(&payment).Error; err != nil || payment.Status != "pending" {
		return err
	}
	if has("conditional") {
		if finished, err := finishPayment(db, id, "paid"); !finished {
			return err
		}
	} else if err := db.Model(&payment).Update("status", "paid").Error; err != nil {
		return err
	}

	wallet := Wallet{ID: payment.WalletID}
	if has("atomic") {
		return db.Model(&wallet).Update("balance", gorm.Expr("balance + ?", payment.Amount)).Error
	}
	if err := db.Take(&wallet).Error; err != nil {
		return err
	}
	wallet.Balance += payment.Amount
	return db.Save(&wallet).Error
}
`

func TestRaceTestFailsWithoutARemedy(t *testing.T) {
	t.Parallel()
	const page = "docs/existing-apps.md"
	source := insertBefore(t, walletService, "type Wallet", printed(t, page, "func lockWallet"))
	source += printed(t, page, "func finishPayment") + printed(t, page, "func TestConcurrentPayments")
	q := newQuickStart(t)
	binary := filepath.Join(q.dir, "wallet.test")
	q.run("go", "test", "-c", "-o", binary, q.save("wallet_test.go", source))

	const lostUpdate = ": 20 payments of 1: got the balance"
	const doubleCredit = ": 2 payments of 1: got the balance"
	for remedies, want := range map[string]string{
		"none":                lostUpdate,
		"conditional":         lostUpdate,
		"atomic":              doubleCredit,
		"atomic, conditional": "PASS",
		"lock":                "PASS",
	} {
		test := q.command(binary)
		test.Env = append(test.Env, "REMEDIES="+remedies)
		if output, err := test.Output(); !strings.Contains(string(output), want) {
			t.Errorf("remedies %q: got %v, want %q in:\n%s", remedies, err, want, output)
		}
	}
}
