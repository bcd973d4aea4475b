package main

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	_ "github.com/gorm-idempotency/idempotency/internal/testrig/testpg" // It removes the caller's PG* variables.
)

// Every third order fails after its row has been written, and is retried.
func TestEachPaymentIsChargedOnce(t *testing.T) {
	t.Parallel()
	gormDB := openShop(t)
	var orders atomic.Int64
	err := gormDB.Callback().Create().After("gorm:create").Register("fail", func(tx *gorm.DB) {
		if tx.Statement.Table == "orders" && orders.Add(1)%3 == 0 {
			_ = tx.AddError(errors.New("out of tea"))
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	counted, err := run(ctx, gormDB)
	if want := (counts{Orders: 25, Jobs: 25, Charges: 25}); counted != want || err != nil {
		t.Errorf("got %+v, want %+v; %v", counted, want, err)
	}
}
