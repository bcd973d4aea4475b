package main

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/shop"
	"github.com/gorm-idempotency/idempotency/gormtest"
)

// Every third order fails at first, after two of its rows were written.
func TestEachMessageIsProcessedOnce(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&shop.Order{}, &shop.Movement{}, &shop.Invoice{}); err != nil {
		t.Fatal(err)
	}
	var invoices atomic.Int64
	err := db.Callback().Create().After("gorm:create").Register("fail", func(tx *gorm.DB) {
		if tx.Statement.Table == "invoices" && invoices.Add(1)%3 == 0 {
			_ = tx.AddError(errors.New("the printer has no paper"))
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	dead, err := run(ctx, db)
	if err != nil || !strings.Contains(dead, `another payload: event "order-0"`) {
		t.Errorf("the dead letter is %q, %v", dead, err)
	}
	for _, table := range []any{&shop.Order{}, &shop.Movement{}, &shop.Invoice{}} {
		var rows int64
		if err := db.Model(table).Count(&rows).Error; err != nil || rows != 25 {
			t.Errorf("%d rows of %T for 25 orders: %v", rows, table, err)
		}
	}
}
