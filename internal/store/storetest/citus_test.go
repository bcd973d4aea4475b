package storetest_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestContractOnCitus(t *testing.T) {
	t.Parallel()
	run(t, testdb.Citus(t), postgresConfig())
}
