// Package gormtest_test tests that the tools of package gormtest fail a faulty handler and pass a correct one, on every
// database.
package gormtest_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
)

func TestMain(m *testing.M) { parallel.Main(m) }
