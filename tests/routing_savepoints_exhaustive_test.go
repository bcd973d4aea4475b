//go:build exhaustive

package tests

import (
	"errors"
	"testing"

	"gorm.io/gorm"
)

// PostgreSQL's lock table has room for about 12,800 open savepoints that have written.
func TestLoopOfReleasedSavepoints(t *testing.T) {
	t.Parallel()
	const items = 20_000
	eachOf(t, []string{"Do", "joined"}, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		requireNoError(t, enter(db, "e", func(tx *gorm.DB) error {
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
			return nil
		}))
		assertOrderCount(t, db, "e", items)
	})
}
