package migrations

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// DefaultVersionTable is the table that records the applied migrations of the default table, idempotency_keys.
const DefaultVersionTable = "idempotency_goose_version"

const (
	// versionTableSuffix is appended to the name of any other key table to name its version table. [DefaultVersionTable]
	// must not end with it, or a table called "idempotency" would share its versions with the default table.
	versionTableSuffix = "_goose_versions"

	// maxPartitions limits the locks that one migration needs. A partition has six relations, including its TOAST table,
	// and by default the server's lock table has about 6,400 entries for all sessions together.
	maxPartitions = 256
)

// target is the key table that the migrations work on.
type target struct {
	table        store.Table
	versionTable store.Table
	backend      backend

	// dialect is the backend's key in backends.
	dialect string

	// files has the migrations that versionTable records.
	files fs.FS

	// indexPrefix begins the name of each index. It keeps its value if the backend resolves the table's schema.
	indexPrefix string

	// schemaPerTenant is set by [WithSchemaPerTenant], unless the table's name has a schema.
	schemaPerTenant bool

	// partitions is the requested number of hash partitions, or 0 for an ordinary table.
	partitions int

	// repartitioned is set by Export if the files that it wrote earlier create a different number of partitions.
	repartitioned bool

	// hasVersions is set by the backend's inspect if the version table exists and has not been emptied.
	hasVersions bool
}

// newTarget validates the options and returns their target. It does no I/O.
func newTarget(o options) (*target, error) {
	table, err := store.ParseTable(cmp.Or(o.table, store.DefaultTable))
	if err != nil {
		return nil, fmt.Errorf("table: %w", err)
	}
	if len(table.IndexPrefix()) > store.MaxIndexPrefixLen {
		return nil, fmt.Errorf("table: %q is too long: the limit is %d bytes, because index names are derived from it",
			table, store.MaxIndexPrefixLen-len("idx_"))
	}
	partitionsInRange := o.partitions >= 2 && o.partitions <= maxPartitions
	if o.partitions != 0 && !partitionsInRange {
		return nil, fmt.Errorf("partitions: must be between 2 and %d (or 0 for no partitioning), got %d", maxPartitions, o.partitions)
	}
	versionTable, err := parseVersionTable(o.versionTable, table)
	if err != nil {
		return nil, fmt.Errorf("version table: %w", err)
	}
	if o.inbox {
		if err := checkInboxNames(table, versionTable); err != nil {
			return nil, fmt.Errorf("version table: %w", err)
		}
	}
	dialect, err := store.ParseDialect(cmp.Or(o.dialect, defaultDialect))
	if err != nil {
		return nil, err
	}

	t := &target{
		table:           table,
		versionTable:    versionTable,
		dialect:         dialect,
		indexPrefix:     table.IndexPrefix(),
		partitions:      o.partitions,
		schemaPerTenant: o.schemaPerTenant && table.Schema == "",
	}
	t.backend, err = backends[dialect](t)
	if err != nil {
		return nil, err
	}
	t.files = mustSub(FS, t.backend.sourceDir())
	return t, nil
}

// parseVersionTable returns the version table of a key table. An empty name selects the default.
func parseVersionTable(name string, keyTable store.Table) (store.Table, error) {
	defaultName := keyTable.Name + versionTableSuffix
	if keyTable.Name == store.DefaultTable {
		defaultName = DefaultVersionTable
	}
	table, err := store.ParseTable(cmp.Or(name, defaultName))
	if err != nil {
		return store.Table{}, err
	}
	table.Schema = cmp.Or(table.Schema, keyTable.Schema)
	if table == keyTable {
		return store.Table{}, errors.New("must differ from the idempotency keys table")
	}
	return table, nil
}

// detectTarget is newTarget with the dialect of db. It rejects a session in which later statements would leave a transaction open.
func detectTarget(ctx context.Context, db *sql.DB, o options) (*target, error) {
	if _, err := newTarget(o); err != nil { // Invalid options are rejected before any SQL is sent.
		return nil, err
	}
	dialect, err := detectDialect(ctx, db)
	if err != nil {
		return nil, err
	}
	if dialect == "mysql" {
		if err := checkMySQLSession(ctx, db); err != nil {
			return nil, err
		}
	}
	o.dialect = dialect
	return newTarget(o)
}

// inspectTarget is detectTarget, and also reads what already exists in the database.
func inspectTarget(ctx context.Context, db *sql.DB, o options) (*target, error) {
	t, err := detectTarget(ctx, db, o)
	if err != nil {
		return nil, err
	}
	if err := t.backend.inspect(ctx, db); err != nil {
		return nil, err
	}
	return t, nil
}

func (t *target) quoteTable(table store.Table) string { return table.QuotedWith(t.backend.quoteIdent) }
