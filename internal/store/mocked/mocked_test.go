package mocked_test

import (
	"testing"

	"github.com/DATA-DOG/go-sqlmock"

	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
)

// A call on a connection that another call is using must get its error without waiting for that call's statement.
func TestKnownConnectionIsNotLockedAgain(t *testing.T) {
	t.Parallel()
	pool, _, err := sqlmock.New()
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	conn, err := pool.Conn(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if !mocked.Is(conn) {
		t.Fatal("Is(idle connection) = false, want true")
	}
	_ = conn.Raw(func(any) error { // This holds the connection, as a running statement does.
		if !mocked.Is(conn) {
			t.Error("Is(busy connection) = false, want true")
		}
		return nil
	})
}
