package tests

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Only 60 writes get a savepoint each. Reads that call common functions do not use those up.
func TestReadsWithFunctionsDoNotCountAsWrites(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		year := perDatabase[string]{postgres: "to_char(now(), 'YYYY')", mysql: "DATE_FORMAT(NOW(), '%Y')", sqlite: "strftime('%Y', 'now')"}
		query := "WITH r(i) AS (SELECT 1) SELECT concat(trim(" + year.of(t) + "), row_number() OVER (ORDER BY i)) FROM r"
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
			for range 70 {
				queryValue[string](t, db, query)
			}
			if db.Exec(invalidInsert).Error == nil {
				t.Error("got no error from an invalid write")
			}
			return writeOrder(db)
		})
		requireNoError(t, err)
		assertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}
