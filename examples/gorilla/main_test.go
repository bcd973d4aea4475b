package main

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/examples/storm"
)

func TestDuplicateOrdersAreProcessedOnce(t *testing.T) {
	t.Parallel()
	storm.Run(t, api)
}
