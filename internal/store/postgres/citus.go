package postgres

import (
	"context"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// distribution is which tables Citus has spread over several servers. It is zero without Citus.
type distribution struct {
	keyTable bool

	// anyTable ignores reference tables, of which every server has a copy.
	anyTable bool
}

const (
	hasCitusQuery     = `SELECT pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL AND $1::text <> ''`
	distributionQuery = `SELECT coalesce(bool_or(logicalrelid = pg_catalog.to_regclass($1::text)), false),
  coalesce(bool_or(colocationid > 0 AND repmodel <> 't'), false) FROM pg_catalog.pg_dist_partition`
)

func readDistribution(ctx context.Context, q store.Querier, table store.Table) (distribution, error) {
	var hasCitus bool
	var found distribution
	err := forEachRow(ctx, q, scanInto(&hasCitus), hasCitusQuery, table.Quoted())
	if err == nil && hasCitus {
		err = forEachRow(ctx, q, scanInto(&found.keyTable, &found.anyTable), distributionQuery, table.Quoted())
	}
	if err != nil {
		return distribution{}, fmt.Errorf("ask whether the table is distributed: %w", err)
	}
	return found, nil
}
