package sqlite

import (
	"cmp"
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// maxBytesWithoutWAL is the largest database outside WAL mode in which the table is measured. Measuring reads every
// page in one statement, which blocks all commits.
const maxBytesWithoutWAL = 128 << 20

// storageQuery reads the sizes of a table and its indexes. Its arguments are the schema name and the table name.
func storageQuery(catalog string) string {
	return `SELECT COALESCE(SUM(s.pageno * (m.type = 'table')), 0), COALESCE(SUM(s.pgsize * (m.type = 'table')), 0),
  COALESCE(SUM(s.pgsize * (m.type = 'index')), 0)
FROM ` + catalog + ` AS m CROSS JOIN dbstat(?, TRUE) AS s ON s.name = m.name WHERE m.tbl_name = ? COLLATE NOCASE AND m.type IN ('table', 'index')`
}

// Stats implements store.Admin.
func (a admin) Stats(ctx context.Context, params store.StatsParams) (store.Stats, error) {
	size, err := a.Storage(ctx)
	if err != nil {
		return store.Stats{}, err
	}
	return a.StatsOf(ctx, size, params)
}

// Storage implements store.Admin. The sizes are unknown if the driver was built without the virtual table dbstat, or if
// reading them would block writers for too long.
func (a admin) Storage(ctx context.Context) (store.Storage, error) {
	r := a.ReaderOn(ctx, a.DB.Statement.ConnPool)
	schema := cmp.Or(a.table.Schema, "main")
	blocksWriters, err := isLargeWithoutWAL(r, schema)
	if err != nil || blocksWriters {
		return store.Storage{}, err
	}

	query := sqlbase.Query{
		Operation: "read the table's size",
		SQL:       storageQuery(store.QuoteName(schema) + ".sqlite_master"),
		Args:      []any{schema, a.table.Name},
	}
	var size store.Storage
	err = r.Scan(query, &size.Pages, &size.TableBytes, &size.IndexBytes)
	if containsText(err, "no such table: dbstat") {
		return store.Storage{}, nil
	}
	return size, err
}

func isLargeWithoutWAL(r sqlbase.Reader, schema string) (bool, error) {
	var journalMode string
	if err := r.Scan(pragmaQuery(schema, "journal_mode"), &journalMode); err != nil {
		return false, err
	}
	var pages, pageSize int64
	if err := r.Scan(pragmaQuery(schema, "page_count"), &pages); err != nil {
		return false, err
	}
	if err := r.Scan(pragmaQuery(schema, "page_size"), &pageSize); err != nil {
		return false, err
	}
	return journalMode != "wal" && pages*pageSize > maxBytesWithoutWAL, nil
}

func pragmaQuery(schema, name string) sqlbase.Query {
	return sqlbase.Query{Operation: "read " + name, SQL: "PRAGMA " + store.QuoteName(schema) + "." + name}
}
