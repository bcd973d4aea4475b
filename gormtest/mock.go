package gormtest

import (
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// Mock is a database that follows a script: expectations of go-sqlmock's, and those of [Expect] among them.
type Mock struct {
	sqlmock.Sqlmock

	t testing.TB
}

// NewMock returns a handle on a mock, for a unit test that needs no database. The plugin is registered, and calls do
// not wait, since what a waiting call says cannot be foreseen. What the test expects is matched in order. When the test
// ends, an expectation that was not met fails it.
//
// For settings of your own make the mock with sqlmock.New, and give it to [Expect].
func NewMock(t testing.TB) (*gorm.DB, *Mock) {
	t.Helper()
	pool, script, err := sqlmock.New()
	if err != nil {
		t.Fatalf("gormtest: make a mock: %v", err)
	}
	t.Cleanup(func() {
		if err := script.ExpectationsWereMet(); err != nil {
			t.Errorf("gormtest: the code under test did not do all that the test expects: %v", err)
		}
		_ = pool.Close() // which nobody expects
	})
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{
		Logger:  newLogger(t),
		Plugins: map[string]gorm.Plugin{"idempotency": idempotency.New(idempotency.Config{Wait: -time.Second})},
	})
	if err != nil {
		t.Fatalf("gormtest: open the mock: %v", err)
	}
	return db, &Mock{script, t}
}
