package migrations

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

var (
	tableStoragePattern    = regexp.MustCompile(`(?m)^\) (WITH \(.*\));$`) // It matches the last line of a CREATE TABLE.
	concurrentIndexPattern = regexp.MustCompile(`(?m)^CREATE INDEX CONCURRENTLY .*;$`)
)

// partition returns the name of the partition with remainder i.
func (b *postgresBackend) partition(i int) store.Table {
	return store.Table{Schema: b.table.Schema, Name: fmt.Sprintf("%s_p%d", b.table.Name, i)}
}

func (b *postgresBackend) applyPartitions(text string) string {
	text = b.skipIndexIfDistributed(text)
	if b.partitions == 0 {
		return text
	}
	return b.partitionIndex(b.partitionTable(text))
}

// partitionTable rewrites the CREATE TABLE in a migration, if there is one, to create hash partitions.
func (b *postgresBackend) partitionTable(text string) string {
	if b.existingPartitions.Valid {
		return text // An existing table already has its partitions, whatever their names.
	}
	match := tableStoragePattern.FindStringSubmatch(text)
	if match == nil {
		return text
	}
	lastLine := match[0]
	storageParams := match[1]

	// Storage parameters belong to the partitions. PostgreSQL applies later changes of the table to each partition.
	partitioned := ") PARTITION BY HASH (source, event_id);"
	for i := range b.partitions {
		partitioned += fmt.Sprintf("\nCREATE TABLE IF NOT EXISTS %s PARTITION OF %s\n  FOR VALUES WITH (MODULUS %d, REMAINDER %d) %s;",
			b.partition(i).Quoted(), b.table.Quoted(), b.partitions, i, storageParams)
	}
	return strings.Replace(text, lastLine, partitioned, 1)
}

// partitionIndex rewrites the concurrent index build in a migration, if there is one, to run on each partition.
func (b *postgresBackend) partitionIndex(text string) string {
	var builds strings.Builder
	for i := range b.partitions {
		partition := b.partition(i)
		fmt.Fprintf(&builds, "CREATE INDEX CONCURRENTLY IF NOT EXISTS %s ON %s (expires_at, claimed_at);\n",
			b.quoteIdent(partition.Name+"_expires"), partition.Quoted())
	}
	statements := strings.NewReplacer(
		"{table}", b.table.Quoted(),
		"{table literal}", store.QuoteLiteral(b.table.Quoted()),
		"{index}", b.quoteIdent(b.indexPrefix+"_expires_at"),
		"{builds}", builds.String(),
	).Replace(partitionedIndexTemplate)

	const declaration = "expected constant integer := %d;"
	text = strings.Replace(text, fmt.Sprintf(declaration, 0), fmt.Sprintf(declaration, b.partitions), 1)
	return concurrentIndexPattern.ReplaceAllLiteralString(text, statements)
}

// partitionedIndexTemplate replaces the concurrent index build of an ordinary table.
const partitionedIndexTemplate = `-- IF NOT EXISTS compares names, so indexes that PostgreSQL has named get the names used below.
-- +goose StatementBegin
DO $migration$
DECLARE
  existing record;
BEGIN
  FOR existing IN SELECT min(indexrelid)::regclass AS index, part.relname || '_expires' AS name
    FROM pg_catalog.pg_partition_tree({table literal}::regclass) JOIN pg_catalog.pg_class part ON part.oid = relid
    JOIN pg_catalog.pg_index ON indrelid = relid JOIN pg_catalog.pg_class idx ON idx.oid = indexrelid
    WHERE isleaf AND pg_catalog.pg_get_indexdef(indexrelid) LIKE '% USING btree (expires_at, claimed_at)'
    GROUP BY part.relname HAVING NOT bool_or(idx.relname = part.relname || '_expires')
  LOOP
    EXECUTE format('ALTER INDEX %s RENAME TO %I', existing.index, existing.name);
  END LOOP;
END $migration$;
-- +goose StatementEnd

{builds}
-- The index on the parent only attaches those of the partitions. It still needs a brief lock.
-- +goose StatementBegin
DO $migration$
BEGIN
  LOCK TABLE {table} IN SHARE UPDATE EXCLUSIVE MODE;
  SET LOCAL lock_timeout = '50ms';
  LOOP
    BEGIN
      CREATE INDEX IF NOT EXISTS {index} ON {table} (expires_at, claimed_at);
      EXIT;
    EXCEPTION WHEN lock_not_available THEN
      PERFORM pg_catalog.pg_sleep(0.2);
    END;
  END LOOP;
END $migration$;
-- +goose StatementEnd`

// indexCheckMigration replaces the concurrent build for a table that was repartitioned by hand. New databases then
// differ from production, and no concurrent build is valid for both.
const indexCheckMigration = `-- +goose Up

-- The table's partitions may differ between databases, so this only checks that the index on expires_at exists.
-- +goose StatementBegin
DO $migration$
BEGIN
  IF EXISTS (SELECT FROM pg_catalog.pg_class part WHERE relkind = 'r'
    AND (oid = 'idempotency_keys'::regclass OR oid IN (SELECT relid FROM pg_catalog.pg_partition_tree('idempotency_keys'::regclass)))
    AND NOT EXISTS (SELECT FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
      WHERE indrelid = part.oid AND attname = 'expires_at' AND indisvalid)) THEN
    RAISE EXCEPTION 'the index on expires_at is missing: run "idempotency migrate up" once, and then this migration again';
  END IF;
END $migration$;
-- +goose StatementEnd

-- +goose Down
`
