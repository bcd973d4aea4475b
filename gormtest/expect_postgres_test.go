package gormtest_test

import (
	"fmt"
	"testing"

	"github.com/DATA-DOG/go-sqlmock"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// On a server, the ninth joined call reserves locks with an additional statement.
func TestManyJoinedCallsOnAMockReserveNoLocks(t *testing.T) {
	t.Parallel()
	pool, mock, err := sqlmock.New()
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), &gorm.Config{Logger: logger.Discard})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Use(idempotency.New(idempotency.Config{})); err != nil {
		t.Fatal(err)
	}

	mock.ExpectBegin()
	tx := db.Begin()
	for i := range 12 {
		id := fmt.Sprint(i)
		gormtest.Expect(mock).InTransaction().Claim("s", id).Won().Commits()
		if _, err := idempotency.Do(tx, "s", id, nil, func(*gorm.DB) error { return nil }); err != nil {
			t.Fatalf("call %d: %v", i, err)
		}
	}
	if err := mock.ExpectationsWereMet(); err != nil {
		t.Error(err)
	}
}
