package migrations

import (
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// This file describes the result of each migration, as a SQL condition on the system catalog. A migration whose result
// exists is recorded instead of run. No condition takes a lock that a delivery would wait for.

// The versions of the migrations. Only PostgreSQL has those for indexes and privileges.
const (
	keysVersion            = 1
	failuresVersion        = 2
	keyIndexesVersion      = 3
	privilegesVersion      = 4
	inboxVersion           = 1001
	orderingVersion        = 1002
	orderingIndexesVersion = 1003
)

func (b baseBackend) resultCondition(version int64) string {
	catalog := b.backend.catalog()
	switch version {
	case keysVersion:
		return hasIndexes(b.keyIndexes...)
	case failuresVersion:
		return b.hasFailuresTable()
	case inboxVersion:
		return hasIndexes(catalog.InboxIndexes...)
	case orderingVersion:
		return allOf(b.hasColumns(b.table.Inbox(), store.OrderingColumns...), hasIndexes(catalog.OrderingIndexes...))
	}
	return "false"
}

// resultCondition counts an index that is built concurrently on a large table as the result of that later migration.
func (b *postgresBackend) resultCondition(version int64) string {
	keys := regclass(b.table)
	switch version {
	case keysVersion:
		if b.schemaPerTenant {
			keys = regclassInFirstSchema(b.table)
		}
		return "2 <= (SELECT count(*) " + indexesOnColumn(keys, "claimed_at") + ")"
	case failuresVersion:
		return allOf(
			regclassInFirstSchema(b.table.Failures())+" IS NOT NULL",
			b.hasFailuresTable(),
			b.hasColumns(b.table, "expires_at", "response_body"),
			fmt.Sprintf(lacksOldFillFactor, keys),
		)
	case keyIndexesVersion:
		return "EXISTS (SELECT " + indexesOnColumn(keys, "expires_at") + " AND indisvalid)"
	case privilegesVersion: // Every run applies protectionSQL. goose rejects a gap in the versions, so this one waits for the index.
		return b.recordedCondition(keyIndexesVersion)
	case inboxVersion:
		return allOf(regclassInFirstSchema(b.table.Inbox())+" IS NOT NULL", hasIndexes(b.catalog().InboxIndexes...))
	case orderingVersion:
		return b.hasColumns(b.table.Inbox(), store.OrderingColumns...)
	case orderingIndexesVersion:
		return hasIndexes(b.catalog().OrderingIndexes...)
	}
	return "false"
}

const lacksOldFillFactor = `NOT EXISTS (SELECT FROM pg_catalog.pg_class WHERE reloptions @> ARRAY['fillfactor=65']
    AND (oid = %[1]s OR oid IN (SELECT relid FROM pg_catalog.pg_partition_tree(%[1]s))))`

// indexesOnColumn returns the FROM and WHERE clauses for a PostgreSQL table's indexes that begin with a column.
func indexesOnColumn(table, column string) string {
	return "FROM pg_catalog.pg_index JOIN pg_catalog.pg_attribute ON attrelid = indrelid AND attnum = indkey[0]\n" +
		"    WHERE indrelid = " + table + " AND attname = '" + column + "'"
}

func (t *target) hasFailuresTable() string {
	return allOf(t.hasColumns(t.table.Failures(), store.FailuresIdentity...), hasIndexes(t.backend.catalog().FailuresIndex))
}

func (t *target) hasColumns(table store.Table, columns ...string) string {
	return fmt.Sprintf("%d = (SELECT COUNT(*) FROM (%s) AS existing\n    WHERE name IN ('%s'))",
		len(columns), t.backend.catalog().ColumnsQuery(table), strings.Join(columns, "', '"))
}

func hasIndexes(indexes ...store.Index) string {
	var conditions []string
	for _, index := range indexes {
		conditions = append(conditions, "EXISTS ("+index.ExistsQuery+")")
	}
	return allOf(conditions...)
}

func allOf(conditions ...string) string { return strings.Join(conditions, "\n  AND ") }
