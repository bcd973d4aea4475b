package storetest_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestContractOnMySQLCluster(t *testing.T) {
	t.Parallel()
	run(t, testdb.MySQLCluster(t), mysqlConfig())
}
