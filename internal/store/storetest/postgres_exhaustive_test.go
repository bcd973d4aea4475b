//go:build exhaustive

package storetest_test

import (
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

func TestContractPipelined(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t)
		database.Dialector = func(dsn string) gorm.Dialector { return pipeline.Open(dsn) }
		run(t, database, postgresConfig())
	}, testdb.PostgreSQL)
}
