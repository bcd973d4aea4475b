// Package decisions tests that an event is acknowledged only if it was processed or deliberately skipped, and that
// every other result, alone or in a batch, tells a queue's consumer what to do.
package decisions

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
)

func TestMain(m *testing.M) { parallel.Main(m) }
