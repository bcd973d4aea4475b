package main

import (
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/examples/storm"
)

func TestDuplicateOrdersAreProcessedOnce(t *testing.T) {
	t.Parallel()
	storm.Run(t, func(db *gorm.DB) http.Handler { return api(db) })
}
