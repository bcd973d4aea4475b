package stores_test

import (
	"database/sql"
	"errors"
	"strconv"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func TestMySQLReadsAreNotRejectedAsWrites(t *testing.T) {
	forEachBackend(t, mysqlBackends, func(t *testing.T, b backend) {
		db, dsn := b.open(t)
		other := b.connect(t, dsn, idempotency.Config{})
		for _, query := range []string{`SELECT 'O\'B'`, "# a report\nSELECT 1"} {
			read := func(db *gorm.DB) error { return db.Raw(query).Scan(new(string)).Error }
			requireNoError(t, do(db, strconv.Quote(query), func(*gorm.DB) error {
				return errors.Join(read(other), db.Transaction(read, &sql.TxOptions{ReadOnly: true}))
			}))
		}
	})
}
