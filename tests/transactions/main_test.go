// Package transactions tests that a handler's writes commit or roll back together with its key, whichever handle,
// goroutine or enclosing transaction they use.
package transactions

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
)

func TestMain(m *testing.M) { parallel.Main(m) }
