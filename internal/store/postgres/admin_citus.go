package postgres

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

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

const shardStorageQuery = `SELECT json_build_object(
  'Pages', pg_catalog.pg_relation_size(oid) / current_setting('block_size')::bigint,
  'TableBytes', pg_catalog.pg_table_size(oid), 'IndexBytes', pg_catalog.pg_indexes_size(oid))
FROM pg_catalog.pg_class WHERE oid = %1$L::regclass`

// readShardStorage adds up the sizes of a distributed table's shards.
func readShardStorage(ctx context.Context, q store.Querier, table store.Table) (store.Storage, error) {
	shards, err := queryShards[store.Storage](ctx, q, table, shardStorageQuery)
	if err != nil {
		return store.Storage{}, fmt.Errorf("read the size of the table's shards: %w", err)
	}
	var total store.Storage
	for _, shard := range shards {
		total.Pages += shard.Pages
		total.TableBytes += shard.TableBytes
		total.IndexBytes += shard.IndexBytes
	}
	return total, nil
}

var shardHistogramQuery = `SELECT coalesce(json_agg(` + asUnixMicros("claimed_at") + `), '[]')
FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace ` + claimTimeBounds + ` AND c.oid = %1$L::regclass`

// readShardHistograms is readHistograms for a distributed table.
func readShardHistograms(ctx context.Context, q store.Querier, table store.Table) ([]time.Time, error) {
	shards, err := queryShards[[]unixMicros](ctx, q, table, shardHistogramQuery)
	if err != nil {
		return nil, err
	}
	var bounds []time.Time
	for _, shard := range shards {
		for _, bound := range shard {
			bounds = append(bounds, bound.time())
		}
	}
	return bounds, nil
}
