//go:build exhaustive

package transactions

import (
	"database/sql"
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// This is the advice of docs/reference/transactions.md. With one connection, a delivery must take the mutex before the
// connection, as other code does. With several, the next holder must see the delivery's commit, at every isolation level.
func TestMutexAroundTheCallLosesNoUpdates(t *testing.T) {
	t.Parallel()
	fixture.EachEntryPoint(t, func(t *testing.T, enter fixture.EntryPoint) {
		for _, options := range []fixture.DBOptions{
			{MaxConns: 1},
			{MaxConns: 4},
			{MaxConns: 4, Config: idempotency.Config{Isolation: sql.LevelRepeatableRead}},
			{MaxConns: 4, Config: idempotency.Config{Isolation: sql.LevelSerializable}},
		} {
			db := fixture.OpenWallets(t, options)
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
