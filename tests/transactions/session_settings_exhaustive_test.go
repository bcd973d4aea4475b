//go:build exhaustive

package transactions

import (
	"fmt"
	"sync"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Once a handler has moved the key table, every call in a caller's transaction on that pool checks the search path.
func TestCheckOfTheSearchPathIsSafeDuringOtherCalls(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
		newTenantSchema(t, dsn, "acme")
		fixture.RequireNoError(t, fixture.EntryPoints["joined"](db, "moves", switchesToAcme["SET LOCAL"]))

		fixture.RequireNoError(t, db.Transaction(func(tx *gorm.DB) error {
			tx = tx.WithContext(t.Context())
			tx.Statement.ConnPool = &wrappedTx{ConnPool: tx.Statement.ConnPool, TxCommitter: tx.Statement.ConnPool.(gorm.TxCommitter)}
			var calls sync.WaitGroup
			for worker := range 4 {
				calls.Go(func() {
					for i := range 50 {
						fixture.AssertNoError(t, fixture.ViaDo(tx, fmt.Sprint(worker, " ", i), fixture.WriteOrder))
					}
				})
			}
			calls.Wait()
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", 200)
	}, testdb.PostgreSQL)
}

// wrappedTx is a transaction as a plugin wraps it.
type wrappedTx struct {
	gorm.ConnPool
	gorm.TxCommitter
}
