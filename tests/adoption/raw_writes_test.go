//go:build exhaustive

package adoption

import (
	"database/sql"
	"errors"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Other libraries write on a handle that the handler gives them. A query of gorm.io/gen uses the Statement.ConnPool of the
// handle from which it was built.
func TestRawWriteBeforeAStoresRollback(t *testing.T) {
	t.Parallel()
	for name, handleOf := range map[string]func(gormDB, tx *gorm.DB) (gorm.ConnPool, error){
		"Tx":                 func(_, tx *gorm.DB) (gorm.ConnPool, error) { return idempotency.Tx(tx) },
		"ConnPool of gormDB": func(gormDB, _ *gorm.DB) (gorm.ConnPool, error) { return gormDB.Statement.ConnPool, nil },
		"ConnPool of tx":     func(_, tx *gorm.DB) (gorm.ConnPool, error) { return tx.Statement.ConnPool, nil },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				d := newDatabase(t)
				d.reset()
				gormDB := newApplication(t, d, sql.LevelDefault).gormDB
				_, err := idempotency.Do(gormDB.WithContext(t.Context()), "shop", "evt_1", nil, func(tx *gorm.DB) error {
					requireNoError(t, gormDB.Take(&Wallet{}).Error)
					handle, err := handleOf(gormDB, tx)
					requireNoError(t, err)
					_, err = handle.ExecContext(tx.Statement.Context, pendingPayment)
					requireNoError(t, err)

					err = gormDB.Transaction(func(store *gorm.DB) error { return errors.Join(credit(store, 2, 10), ErrSoldOut) })
					if errors.Is(err, ErrSoldOut) {
						return nil
					}
					return err
				})
				requireNoError(t, err)

				if got := d.number(payments); got != 1 {
					t.Errorf("got %v payments, want 1", got)
				}
			})
		})
	}
}
