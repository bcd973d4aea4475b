package tests

import (
	"testing"

	"gorm.io/gorm"
)

// These tests cover the savepoints that a handler creates on its tx. The package tests/differential compares many more
// combinations with plain GORM.

// readThroughStore makes another handle use the transaction. In a standalone call on PostgreSQL, the statements on tx go
// directly to the server until then.
func readThroughStore(t testing.TB, db, tx *gorm.DB) {
	t.Helper()
	assertNoError(t, db.WithContext(tx.Statement.Context).Find(&[]order{}).Error)
}

func TestHandlerContinuesAfterANestedTransactionHasFailed(t *testing.T) {
	t.Parallel()
	reads := map[string]func(t testing.TB, db, tx *gorm.DB){
		"store": readThroughStore,
		"Scan":  func(t testing.TB, _, tx *gorm.DB) { assertNoError(t, tx.Raw("SELECT 1").Scan(new(int)).Error) },
	}
	eachEntryPoint(t, func(t *testing.T, enter entryPoint) {
		db := openDB(t, dbOptions{})
		for event, read := range reads {
			requireNoError(t, enter(db, event, func(tx *gorm.DB) error {
				err := tx.Transaction(func(nested *gorm.DB) error {
					read(t, db, nested)
					assertNoError(t, nested.Transaction(func(inner *gorm.DB) error { return insertOrder(inner, event) }))
					return nested.Exec(invalidInsert).Error
				})
				if err == nil {
					t.Error("the invalid statement succeeded")
				}
				return insertOrder(tx, event)
			}))
			assertOrderCount(t, db, event, 1)
		}
	})
}
