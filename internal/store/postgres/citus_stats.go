package postgres

import (
	"context"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const shardStorageQuery = `SELECT json_build_object(
  'Pages', pg_catalog.pg_relation_size(oid) / current_setting('block_size')::bigint,
  'TableBytes', pg_catalog.pg_table_size(oid), 'IndexBytes', pg_catalog.pg_indexes_size(oid),
  'Updates', pg_catalog.pg_stat_get_tuples_updated(oid), 'HOTUpdates', pg_catalog.pg_stat_get_tuples_hot_updated(oid),
  'DeadRows', pg_catalog.pg_stat_get_dead_tuples(oid))
FROM pg_catalog.pg_class WHERE oid = %1$L::regclass`

// readShardStorage adds up the sizes and counters of a distributed table's shards.
func readShardStorage(ctx context.Context, q store.Querier, table store.Table) (store.Storage, error) {
	shards, err := queryShards[store.Storage](ctx, q, table, shardStorageQuery)
	if err != nil {
		return store.Storage{}, fmt.Errorf("read the size and counters of the table's shards: %w", err)
	}
	var total store.Storage
	for _, shard := range shards {
		total.Pages += shard.Pages
		total.TableBytes += shard.TableBytes
		total.IndexBytes += shard.IndexBytes
		total.Updates += shard.Updates
		total.HOTUpdates += shard.HOTUpdates
		total.DeadRows += shard.DeadRows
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
