package transactions

import (
	"errors"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// Only 60 writes get a savepoint each. Reads that call common functions do not use those up.
func TestReadsWithFunctionsDoNotCountAsWrites(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		year := fixture.PerDatabase[string]{Postgres: "to_char(now(), 'YYYY')", MySQL: "DATE_FORMAT(NOW(), '%Y')", SQLite: "strftime('%Y', 'now')"}
		query := "WITH r(i) AS (SELECT 1) SELECT concat(trim(" + year.Of(t) + "), row_number() OVER (ORDER BY i)) FROM r"
		_, err := idempotency.Do(db, "s", "e", nil, func(*gorm.DB) error {
			for range 70 {
				fixture.QueryValue[string](t, db, query)
			}
			if db.Exec(fixture.DuplicateInsert).Error == nil {
				t.Error("got no error from an invalid write")
			}
			return fixture.WriteOrder(db)
		})
		fixture.RequireNoError(t, err)
		fixture.AssertOrderCount(t, db, "e", 1)
	}, testdb.GoroutineFallback)
}

// These functions report on the connection's previous statement, so no savepoint may come between the two.
func TestFunctionsSeeAStoresPreviousStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "INSERT INTO orders (id, event) VALUES (1, 'a'), (2, 'a'), (3, 'a')")
		check := func(conn *gorm.DB) error {
			conn = conn.Session(&gorm.Session{NewDB: true})
			for _, c := range []struct {
				statement string
				query     string
				want      int
			}{
				{"UPDATE orders SET event = concat(event, 'a') WHERE id < 3", "SELECT ROW_COUNT()", 2},
				{"SELECT SQL_CALC_FOUND_ROWS id FROM orders LIMIT 1", "SELECT FOUND_ROWS()", 3},
				{"UPDATE orders SET id = LAST_INSERT_ID(id) WHERE id = 3", "SELECT LAST_INSERT_ID()", 3},
			} {
				fixture.MustExec(t, conn, c.statement)
				if got := fixture.QueryValue[int](t, conn, c.query); got != c.want {
					t.Errorf("%s: got %d, want %d", c.query, got, c.want)
				}
			}
			return nil
		}
		fixture.RequireNoError(t, db.Connection(check))
		fixture.RequireNoError(t, fixture.ViaDo(db, "e", func(tx *gorm.DB) error {
			store := db.WithContext(tx.Statement.Context)
			return errors.Join(check(tx), store.Transaction(check), store.Connection(check))
		}))
	}, testdb.MySQL, testdb.GoroutineFallback)
}
