package decisions

import (
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// messageHidingError is an application error that does not repeat its cause. Its code equals SQLITE_BUSY.
type messageHidingError struct{ cause error }

func (messageHidingError) Error() string   { return "could not save the order" }
func (messageHidingError) Code() int       { return 5 }
func (e messageHidingError) Unwrap() error { return e.cause }

func TestDriverErrorIsFoundAnywhereInTheTree(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := fixture.OpenDB(t, fixture.DBOptions{})
		const insert = "INSERT INTO orders (id, event) VALUES (1, 'e')"
		writer := db.Begin()
		fixture.RequireNoError(t, writer.Exec(insert).Error)
		timeout := db.Connection(func(conn *gorm.DB) error {
			fixture.RequireNoError(t, conn.Exec(testdb.Of(t).ShortLockWait).Error)
			return conn.Exec(insert).Error
		})
		fixture.RequireNoError(t, writer.Commit().Error)
		duplicate := db.Exec(insert).Error

		for name, test := range map[string]struct {
			err  error
			want bool
		}{
			"plain":  {err: timeout, want: true},
			"hidden": {err: messageHidingError{cause: timeout}, want: true},
			"after another error": {
				err:  fmt.Errorf("save: %w", errors.Join(duplicate, messageHidingError{cause: timeout})),
				want: true,
			},
			"permanent":           {err: messageHidingError{cause: duplicate}, want: false},
			"same text":           {err: errors.New(timeout.Error()), want: false},
			"quoted by a wrapper": {err: fmt.Errorf("status %q: %w", timeout.Error(), duplicate), want: false},
			"quoted by the server": {
				err:  db.Exec("SELECT * FROM " + db.Statement.Quote("database is locked")).Error,
				want: false,
			},
			"another service":       {err: errors.New("mail: invalid connection"), want: false},
			"another service's SQL": {err: errors.New("mail: Error 1213 (40001): Deadlock found"), want: false},
		} {
			if got := idempotency.Transient(test.err); got != test.want {
				t.Errorf("%s: Transient(%v) = %t, want %t", name, test.err, got, test.want)
			}
		}
	})
}
