package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// DefaultVersionTable is where the versions of the default table, idempotency_keys, are recorded.
const DefaultVersionTable = "idempotency_goose_version"

const (
	// versionTableSuffix makes the version table's name of any other table's. It must not be the ending of
	// [DefaultVersionTable], or a table called "idempotency" would share its versions with the default one.
	versionTableSuffix = "_goose_versions"

	// maxIndexes is how long the names of indexes may begin: PostgreSQL truncates an identifier of more than 63 bytes,
	// and IF NOT EXISTS would then take the index of another table for ours.
	maxIndexes = 63 - len("_claimed_at")

	// maxPartitions bounds what one migration locks: a partition has six relations, its TOAST table included, and the
	// server's lock table has by default some 6,400 places for everybody together.
	maxPartitions = 256
)

// target is the table that the migrations work on.
type target struct {
	table      store.Table
	versions   store.Table
	indexes    string // what the names of its indexes begin with
	partitions int

	// repartitioned is set by Export if the files that it wrote earlier create a different number of partitions.
	repartitioned bool

	on      server
	catalog catalog
	folder  string // of its files, in FS
	turn    string // begins each migration

	// What the catalogue says.
	versioned bool          // the version table exists, and nobody has emptied it
	existing  sql.NullInt64 // the partitions that the table has, 0 for an ordinary table; NULL if there is no table
	taken     string        // names that the migrations need, and that relations of others have
}

func newTarget(o options) (t *target, err error) {
	t = &target{}
	if t.table, err = store.ParseTable(cmp.Or(o.table, store.DefaultTable)); err != nil {
		return t, fmt.Errorf("table: %w", err)
	}
	t.indexes = t.table.IndexPrefix()
	if len(t.indexes) > maxIndexes {
		return t, fmt.Errorf("table: %q is too long: want at most %d bytes, since the names of indexes are made of it", t.table, maxIndexes-len("idx_"))
	}
	if t.partitions = o.partitions; t.partitions < 0 || t.partitions == 1 || t.partitions > maxPartitions {
		return t, fmt.Errorf("partitions: %d: want 2 to %d, or 0 for an ordinary table", t.partitions, maxPartitions)
	}
	name := o.versionTable
	switch {
	case name == "" && t.table.Name == store.DefaultTable:
		name = DefaultVersionTable
	case name == "":
		name = t.table.Name + versionTableSuffix
	}
	if t.versions, err = store.ParseTable(name); err != nil {
		return t, fmt.Errorf("version table: %w", err)
	}
	t.versions.Schema = cmp.Or(t.versions.Schema, t.table.Schema)
	if t.versions == t.table {
		return t, errors.New("version table: it must not be the table of keys itself")
	}
	return t, t.choose(o.dialect)
}

// find is the target as it is in a database.
func find(ctx context.Context, db *sql.DB, o options) (*target, error) {
	t, err := recognise(ctx, db, o)
	if err != nil {
		return nil, err
	}
	return t, t.on.look(ctx, db)
}

func (t *target) quoted(table store.Table) string {
	if table.Schema == "" {
		return t.on.QuoteIdent(table.Name)
	}
	return t.on.QuoteIdent(table.Schema) + "." + t.on.QuoteIdent(table.Name)
}

// look finds where the table is, or is to be. From there on everything is named with its schema: behind a pooler each
// transaction may meet another connection, and the search path is the connection's.
func (t onPostgres) look(ctx context.Context, db *sql.DB) error {
	if t.table.Schema == "" {
		// A new table in the path's first schema would hide an existing one from every claim, and the keys in it.
		err := db.QueryRowContext(ctx, `SELECT coalesce((SELECT n.nspname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n
ON n.oid = c.relnamespace WHERE c.oid = pg_catalog.to_regclass($1::text)), current_schema(), '')`, t.table.Quoted()).Scan(&t.table.Schema)
		if err != nil {
			return fmt.Errorf("read the search path: %w", err)
		}
		t.versions.Schema = cmp.Or(t.versions.Schema, t.table.Schema)
	}
	names := []string{t.indexes + "_claimed_at", t.indexes + "_incomplete", t.indexes + "_expires_at"}
	for i := range t.partitions {
		names = append(names, t.partition(i).Name)
	}
	err := db.QueryRowContext(ctx, `
SELECT pg_catalog.to_regclass($1::text) IS NOT NULL,
       (SELECT CASE relkind WHEN 'p' THEN (SELECT count(*) FROM pg_catalog.pg_partition_tree(oid) WHERE isleaf) ELSE 0 END
        FROM pg_catalog.pg_class WHERE oid = pg_catalog.to_regclass($2::text)),
       coalesce((SELECT string_agg(c.relname, ', ')
                 FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
                 LEFT JOIN pg_catalog.pg_index i ON i.indexrelid = c.oid LEFT JOIN pg_catalog.pg_inherits h ON h.inhrelid = c.oid
                 WHERE n.nspname = $3::text AND c.relname = ANY (pg_catalog.string_to_array($4::text, ',')::name[])
                   AND coalesce(i.indrelid, h.inhparent, 0) IS DISTINCT FROM pg_catalog.to_regclass($2::text)), '')`,
		t.versions.Quoted(), t.table.Quoted(), t.table.Schema, strings.Join(names, ","), // plain names; drivers send arrays differently
	).Scan(&t.versioned, &t.existing, &t.taken)
	if err != nil {
		return fmt.Errorf("read the catalogue: %w", err)
	}
	if !t.versioned {
		return nil
	}
	return t.readVersions(ctx, db)
}

func (t *target) readVersions(ctx context.Context, db *sql.DB) error {
	if err := db.QueryRowContext(ctx, "SELECT EXISTS (SELECT 1 FROM "+t.quoted(t.versions)+" WHERE version_id = 0)").Scan(&t.versioned); err != nil {
		return fmt.Errorf("read the versions: %w", err)
	}
	return nil
}

// fits refuses what the migrations would pass over in silence, since they say IF NOT EXISTS.
func (t *target) fits() error {
	switch existing := t.existing.Int64; {
	case t.taken != "":
		return fmt.Errorf("an index or a partition of %s needs a name that another relation has: %s", t.table, t.taken)
	case !t.existing.Valid || t.partitions == 0 || existing == int64(t.partitions):
		return nil
	case existing == 0:
		return fmt.Errorf("the table %s exists without partitions, and migrations do not convert it: leave WithPartitions "+
			"out, or move its keys into a partitioned table as docs/migrations.md says", t.table)
	default:
		return fmt.Errorf("the table %s exists with %d partitions and not %d, and migrations do not convert it: want "+
			"WithPartitions(%[2]d)", t.table, existing, t.partitions)
	}
}

func (t *target) partition(i int) store.Table {
	return store.Table{Schema: t.table.Schema, Name: fmt.Sprintf("%s_p%d", t.table.Name, i)}
}
