package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// smallTableCheck begins the last statement of migration 2, which builds an index while deliveries wait.
const smallTableCheck = "  IF (SELECT sum(pg_catalog.pg_relation_size(oid))"

// distributedTableCheck has two conditions because the inner one cannot be parsed without Citus.
const distributedTableCheck = `  -- A table that Citus has distributed counts as large, because its rows are on other servers.
  IF pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL THEN
    IF EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = %s::regclass) THEN
      RETURN;
    END IF;
  END IF;
`

// skipIndexIfDistributed rewrites migration 2 to leave the index of a distributed table to the concurrent build. The
// file itself is released and cannot change. It would find such a table empty, whatever its size.
func (b *postgresBackend) skipIndexIfDistributed(text string) string {
	check := fmt.Sprintf(distributedTableCheck, store.QuoteLiteral(b.table.Quoted()))
	return strings.Replace(text, smallTableCheck, check+smallTableCheck, 1)
}

func (b *postgresBackend) inboxPlacementWarning(ctx context.Context, db *sql.DB) (string, error) {
	statement, err := postgres.MissingDistribution(ctx, db, b.table)
	if err != nil || statement == "" {
		return "", err
	}
	return fmt.Sprintf("only one of %s and its inbox is distributed, so a crash can lose a message: run %s", b.table, statement), nil
}
