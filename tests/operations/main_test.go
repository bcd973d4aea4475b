// Package operations tests that migrations, sweeps, the failure log and an operator's calls keep the tables correct
// while deliveries continue.
package operations

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/parallel"
)

func TestMain(m *testing.M) { parallel.Main(m) }
