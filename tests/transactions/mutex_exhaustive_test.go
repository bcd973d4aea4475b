//go:build exhaustive

package transactions

import (
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// This is the advice of docs/reference/transactions.md. With one connection, a delivery must take the mutex before the
// connection, as other code does. With several, the next holder must see the delivery's commit.
func TestMutexAroundTheCallLosesNoUpdates(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		for _, maxConns := range []int{1, 4} {
			db := fixture.OpenWallets(t, fixture.DBOptions{MaxConns: maxConns})
			var mu sync.Mutex
			fixture.RequireNoError(t, fixture.RunConcurrently(20, func(i int) error {
				mu.Lock()
				defer mu.Unlock()
				isOutsideHandlers := i%2 == 0
				if isOutsideHandlers {
					return fixture.CreditWallet(db, 1)
				}
				return enter(db, fmt.Sprint(i), func(tx *gorm.DB) error { return fixture.CreditWallet(fixture.GlobalHandle(db, tx), 1) })
			}))
			fixture.AssertBalance(t, db, 1, 20)
		}
	})
}
