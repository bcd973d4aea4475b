package storetest_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
)

func TestMain(m *testing.M) { parallel.Main(m) }
