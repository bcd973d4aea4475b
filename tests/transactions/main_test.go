// Package transactions tests that a handler's writes commit or roll back together with its key, whichever handle,
// goroutine or enclosing transaction they use.
package transactions

import (
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// TestMain shortens the wait that precedes the rejection of a goroutine's statement, because hundreds of statements here are
// rejected. Package claims tests the real duration.
func TestMain(m *testing.M) {
	txscope.GuessWait = 500 * time.Millisecond
	parallel.Main(m)
}
