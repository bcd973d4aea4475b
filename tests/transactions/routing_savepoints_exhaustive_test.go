//go:build exhaustive

package transactions

import (
	"errors"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// PostgreSQL keeps a lock for each open savepoint that has written. With default settings, it has room for about 12,800.
func TestLoopOfReleasedSavepoints(t *testing.T) {
	t.Parallel()
	const items = 20_000
	fixture.EachOf(t, []string{"Do", "joined"}, func(t *testing.T, enter fixture.EntryPoint) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.RequireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
			readThroughStore(t, db, tx)
			for range items {
				err := errors.Join(
					tx.SavePoint("item").Error,
					tx.Exec("INSERT INTO orders (event) VALUES ('e')").Error,
					tx.Exec("RELEASE SAVEPOINT item").Error,
				)
				if err != nil {
					return err
				}
			}
			if testdb.Of(t).Has(testdb.PostgreSQL) {
				const query = "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"
				if locks := fixture.QueryValue[int](t, tx, query); locks > 2 {
					t.Errorf("got %d locks, want at most those of the transaction and of a joined call", locks)
				}
			}
			return nil
		}))
		fixture.AssertOrderCount(t, db, "e", items)
	})
}
