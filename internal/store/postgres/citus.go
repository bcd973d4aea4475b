package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Citus keeps the rows of a distributed table in shards on other servers, and an empty table of the same name on the
// coordinator. Statements on such a table cannot use ctid, a recursive CTE or a join with an ordinary table, and the
// coordinator has neither its size nor its statistics.

// isDistributed reports whether Citus keeps a table's rows in shards.
func isDistributed(ctx context.Context, q store.Querier, table store.Table) (bool, error) {
	return citusHasTable(ctx, q, "logicalrelid = pg_catalog.to_regclass('"+table.Quoted()+"')")
}

// hasDistributedTables ignores reference tables, of which every server has a copy.
func hasDistributedTables(ctx context.Context, q store.Querier) (bool, error) {
	return citusHasTable(ctx, q, "colocationid > 0 AND repmodel <> 't'")
}

// citusHasTable reports whether Citus is installed, and a row of its catalog meets the condition.
func citusHasTable(ctx context.Context, q store.Querier, condition string) (bool, error) {
	found, err := returnsRows(ctx, q, `SELECT 1 WHERE pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL`)
	if found {
		found, err = returnsRows(ctx, q, `SELECT 1 FROM pg_catalog.pg_dist_partition WHERE `+condition)
	}
	if err != nil {
		return false, fmt.Errorf("check for distributed tables: %w", err)
	}
	return found, nil
}

// returnsRows runs a query as a single message, so that it needs no transaction behind a pooler.
func returnsRows(ctx context.Context, q store.Querier, query string) (bool, error) {
	result, err := q.ExecContext(ctx, query)
	if err != nil {
		return false, err
	}
	rows, err := result.RowsAffected()
	return rows > 0, err
}

const shardsQuery = `
WITH RECURSIVE ` + relationsCTE + `
SELECT shard.success, shard.result
FROM relations, LATERAL pg_catalog.run_command_on_shards(relations.oid::regclass, $2::text::jsonb #>> '{}') AS shard
WHERE relations.relkind = 'r'`

// queryShards runs a query on each shard of a distributed table, or of its partitions, and decodes the one JSON value
// that it returns there. %1$L in the query stands for the shard's name.
func queryShards[T any](ctx context.Context, q store.Querier, table store.Table, query string) ([]T, error) {
	scan := func(rows *sql.Rows) (value T, err error) {
		var succeeded bool
		var result []byte
		if err := rows.Scan(&succeeded, &result); err != nil {
			return value, err
		}
		if !succeeded {
			return value, fmt.Errorf("query a shard: %s", result)
		}
		err = json.Unmarshal(result, &value)
		return value, err
	}
	return collectRows(ctx, q, scan, shardsQuery, table.Quoted(), canonjson.ASCII(query))
}
