package migrations

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

func (b *postgresBackend) inspect(ctx context.Context, db *sql.DB) error {
	if err := b.resolveSchema(ctx, db); err != nil {
		return err
	}
	var versionTableExists bool
	names := strings.Join(b.relationNames(), ",") // Drivers differ in how they send arrays, and the names have no commas.
	row := db.QueryRowContext(ctx, postgresLayoutQuery, b.versionTable.Quoted(), b.table.Quoted(), b.table.Schema, names)
	if err := row.Scan(&versionTableExists, &b.existingPartitions, &b.conflictingNames); err != nil {
		return fmt.Errorf("read the system catalog: %w", err)
	}
	if !versionTableExists {
		b.hasVersions = false
		return nil
	}
	return b.readHasVersions(ctx, db)
}

// postgresLayoutQuery selects whether the version table $1 exists, how many partitions the table $2 has, and which of the
// names $4 in the schema $3 belong to relations other than that table's indexes and partitions.
const postgresLayoutQuery = `
SELECT pg_catalog.to_regclass($1::text) IS NOT NULL,
       (SELECT CASE relkind WHEN 'p' THEN (SELECT count(*) FROM pg_catalog.pg_partition_tree(oid) WHERE isleaf) ELSE 0 END
        FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($2::text)),
       coalesce((SELECT string_agg(c.relname, ', ')
                 FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 LEFT JOIN pg_catalog.pg_index i ON i.indexrelid = c.oid LEFT JOIN pg_catalog.pg_inherits h ON h.inhrelid = c.oid
                 WHERE n.nspname = $3::text AND c.relname = ANY (pg_catalog.string_to_array($4::text, ',')::name[])
                   AND coalesce(i.indrelid, h.inhparent, 0) IS DISTINCT FROM pg_catalog.to_regclass($2::text)), '')`

// relationNames returns the names of the indexes and partitions that the migrations create.
func (b *postgresBackend) relationNames() []string {
	names := []string{b.indexPrefix + "_claimed_at", b.indexPrefix + "_incomplete", b.indexPrefix + "_expires_at"}
	for i := range b.partitions {
		names = append(names, b.partition(i).Name)
	}
	return names
}

func (b *postgresBackend) checkLayout() error {
	if b.conflictingNames != "" {
		return fmt.Errorf("cannot create the indexes or partitions of %s, because these names are already in use: %s",
			b.table, b.conflictingNames)
	}
	tableExists := b.existingPartitions.Valid
	if !tableExists || b.partitions == 0 {
		return nil // Without WithPartitions, any layout is accepted.
	}
	existing := b.existingPartitions.Int64
	switch existing {
	case int64(b.partitions):
		return nil
	case 0:
		return fmt.Errorf("table %s already exists without partitions, and migrations do not convert it: "+
			"omit WithPartitions (--partitions), or move its keys to a partitioned table "+
			"as described in docs/reference/scale-out.md#partitioning-an-existing-table", b.table)
	default:
		return fmt.Errorf("table %s already exists with %d partitions, not %d, and migrations do not convert it: "+
			"use WithPartitions(%[2]d) (--partitions %[2]d)", b.table, existing, b.partitions)
	}
}

func (b *postgresBackend) warnings(ctx context.Context, db *sql.DB) ([]string, error) {
	statements, err := postgres.MissingIndexes(ctx, db, b.table, b.indexPrefix)
	if err != nil {
		return nil, err
	}
	warnings := indexWarnings(statements)
	remedy, err := postgres.APIAccessRemedy(ctx, db, b.table, b.versionTable, b.versionTable.Inbox())
	if err != nil {
		return nil, err
	}
	if remedy != "" {
		warnings = append(warnings, store.APIAccessProblem+remedy)
	}
	failuresWarnings, err := b.failuresWarnings(ctx, db)
	return append(warnings, failuresWarnings...), err
}
