package tests

import (
	"errors"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// messageHidingError is an application error that does not repeat its cause. Its code equals SQLITE_BUSY.
type messageHidingError struct{ cause error }

func (messageHidingError) Error() string   { return "could not save the order" }
func (messageHidingError) Code() int       { return 5 }
func (e messageHidingError) Unwrap() error { return e.cause }

func TestDriverErrorIsFoundAnywhereInTheTree(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := openDB(t, dbOptions{})
		const insert = "INSERT INTO orders (id, event) VALUES (1, 'e')"
		writer := db.Begin()
		requireNoError(t, writer.Exec(insert).Error)
		timeout := db.Connection(func(conn *gorm.DB) error {
			requireNoError(t, conn.Exec(testdb.Of(t).ShortLockWait).Error)
			return conn.Exec(insert).Error
		})
		requireNoError(t, writer.Commit().Error)
		duplicate := db.Exec(insert).Error

		for name, test := range map[string]struct {
			err  error
			want bool
		}{
			"plain":                 {timeout, true},
			"hidden":                {messageHidingError{timeout}, true},
			"after another error":   {fmt.Errorf("save: %w", errors.Join(duplicate, messageHidingError{timeout})), true},
			"permanent":             {messageHidingError{duplicate}, false},
			"same text":             {errors.New(timeout.Error()), false},
			"quoted by a wrapper":   {fmt.Errorf("status %q: %w", timeout.Error(), duplicate), false},
			"quoted by the server":  {db.Exec("SELECT * FROM " + db.Statement.Quote("database is locked")).Error, false},
			"another service":       {errors.New("mail: invalid connection"), false},
			"another service's SQL": {errors.New("mail: Error 1213 (40001): Deadlock found"), false},
		} {
			if got := idempotency.Transient(test.err); got != test.want {
				t.Errorf("%s: Transient(%v) = %t", name, test.err, got)
			}
		}
	})
}
