// Package claims tests that one delivery of an event claims its key and runs the handler, and that its duplicates get
// the stored response, even after a crash.
package claims

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
)

func TestMain(m *testing.M) { parallel.Main(m) }
