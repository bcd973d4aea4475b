package sqlite

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// admin implements store.Admin. Its reads use no transaction, because even a read-only BEGIN may wait for the write
// lock.
type admin struct {
	sqlbase.Admin

	table store.Table
}

// Admin implements store.Store.
func (s *Store) Admin(db *gorm.DB) store.Admin {
	shared := sqlbase.Admin{
		DB:            db,
		Store:         s,
		Syntax:        adminSyntax{},
		Clock:         timeAgo,
		Keys:          s.keys,
		FailuresTable: s.table.Failures().Quoted(),
	}
	return admin{Admin: shared, table: s.table}
}

// DetectsHolders implements store.Admin. A connection cannot see another connection's uncommitted writes.
func (admin) DetectsHolders() bool { return false }

// Holder implements store.Admin. See DetectsHolders.
func (admin) Holder(context.Context, store.Key) (*store.Holder, error) { return nil, nil }

// SourcesOf implements store.Admin. It finds only committed keys: see DetectsHolders.
func (a admin) SourcesOf(ctx context.Context, eventID string, known []string) ([]string, error) {
	return sqlbase.ReadBounded(ctx, a.Admin, func(r sqlbase.Reader) ([]string, error) { return r.FindSources(eventID, known) })
}

// SetRetention implements store.Admin.
func (a admin) SetRetention(ctx context.Context, params store.RetentionParams) (store.RetentionResult, error) {
	lock := func(ctx context.Context, e store.Executor, _ []string) error {
		_, err := e.Exec(ctx, WriteLockStatement(a.Keys.Name))
		return err
	}
	expiry := fmt.Sprintf("(%s + %d)", a.Syntax.Micros("claimed_at"), params.Retention.Microseconds())
	return a.UpdateRetention(ctx, params, sqlbase.RetentionUpdate{Expiry: timeOfMicros(expiry), Lock: lock, IsLocked: IsLocked})
}

// timeOfMicros returns an expression that formats microseconds since 1970 as sqlbase.TimeLayout does.
func timeOfMicros(micros string) string {
	return "(datetime(" + micros + " / 1000000, 'unixepoch') || printf('.%06d', " + micros + " % 1000000))"
}

// adminSyntax implements sqlbase.AdminSyntax.
type adminSyntax struct{}

// Bounded changes nothing. The connection's busy_timeout limits lock waits, and the context interrupts a statement.
func (adminSyntax) Bounded(query string) string { return query }

// SourcesQuery skips through the primary key, and reads a few of its pages per source.
func (adminSyntax) SourcesQuery(table string) string {
	return `WITH RECURSIVE "found sources" (source) AS (
  SELECT MIN(source) FROM ` + table + `
  UNION ALL SELECT (SELECT MIN(k.source) FROM ` + table + ` AS k WHERE k.source > found.source)
    FROM "found sources" AS found WHERE found.source IS NOT NULL
)
SELECT source FROM "found sources" WHERE source IS NOT NULL LIMIT ?`
}

func (adminSyntax) Concat(expressions ...string) string { return strings.Join(expressions, " || ") }

// ByteLength does not read a blob. Other code may have stored text, whose length would be in characters.
func (adminSyntax) ByteLength(column string) string {
	return "CASE typeof(" + column + ") WHEN 'text' THEN length(CAST(" + column + " AS BLOB)) ELSE length(" + column + ") END"
}

// Micros reads the fraction of a second separately, because SQLite's date functions round it to milliseconds.
func (adminSyntax) Micros(column string) string {
	seconds := "strftime('%s', substr(" + column + ", 1, 19))"
	fraction := "CASE substr(" + column + ", 20, 1) WHEN '.' THEN CAST(substr(" + column + ", 20) AS REAL) ELSE 0 END"
	return "(" + seconds + " * 1000000 + CAST(round(" + fraction + " * 1000000) AS INTEGER))"
}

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
	size, err := a.storage(ctx)
	if err != nil {
		return store.Stats{}, err
	}
	return a.StatsOf(ctx, size, params)
}

// storage returns the table's size. The sizes are unknown if the driver was built without the virtual table dbstat, or if
// reading them would block writers for too long.
func (a admin) storage(ctx context.Context) (store.Storage, error) {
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

// The number of keys in a large table is estimated from evenly spaced ranges of its rowids.
const (
	rowidRanges    = 200
	rowidsPerRange = 100
)

// Health implements store.Admin.
func (a admin) Health(ctx context.Context, retention store.RetentionPolicy) (*store.HealthReport, error) {
	checks := append(a.HealthChecks(a.DB.Statement.ConnPool, KeyIndexes(a.table), retention), a.estimateKeys, a.estimateSize)
	report, err := store.RunHealthChecks(ctx, checks...)
	if err == nil {
		err = a.CheckOptionalTables(ctx, Catalog(a.table), report)
	}
	return report, err
}

// estimateKeys corrects the number of keys if the table may be larger than the sample. SQLite has no estimate of its own.
func (a admin) estimateKeys(ctx context.Context, report *store.HealthReport) error {
	if report.Keys < sqlbase.HealthSampleSize {
		return nil
	}
	table := a.Keys.Name
	query := sqlbase.Query{
		Operation: "estimate the number of keys",
		SQL: `WITH RECURSIVE "rowid span" (low, size) AS (
  SELECT (SELECT MIN(rowid) FROM ` + table + `), (SELECT MAX(rowid) FROM ` + table + `) - (SELECT MIN(rowid) FROM ` + table + `) + 1
), "rowid ranges" (i, low) AS (
  SELECT 0, low FROM "rowid span"
  UNION ALL SELECT r.i + 1, r.low + s.size / ? FROM "rowid ranges" AS r, "rowid span" AS s WHERE r.i + 1 < ?
)
SELECT COALESCE((SELECT size FROM "rowid span"), 0), COUNT(*)
FROM "rowid ranges" AS r CROSS JOIN ` + table + ` AS k ON k.rowid >= r.low AND k.rowid < r.low + ?`,
		Args: []any{rowidRanges, rowidRanges, rowidsPerRange},
	}
	var span, found int64
	err := a.ReaderOn(ctx, a.DB.Statement.ConnPool).Scan(query, &span, &found)
	if isMissingObject(err) { // The table is WITHOUT ROWID.
		return nil
	}
	if err != nil {
		return err
	}
	density := float64(found) / (rowidRanges * rowidsPerRange)
	report.Keys = max(report.Keys, int64(density*float64(span)))
	return nil
}

const (
	// sizeSample is the number of evenly spaced rows from which the size is estimated.
	sizeSample = 1000

	// rowOverhead and indexEntryOverhead are the typical bytes of a cell's pointer, header and rowid.
	rowOverhead        = 20
	indexEntryOverhead = 10

	// indexCount includes the primary key, which SQLite stores separately from the rows.
	indexCount = 3

	// indexFill is the typical fraction of an index page that is in use.
	indexFill = 0.88
)

// estimateSize adds the size of the table, computed from report.Keys and a sample of the rows. Storage is exact, but it
// reads every page, and needs the virtual table dbstat, which the default build of mattn/go-sqlite3 lacks.
func (a admin) estimateSize(ctx context.Context, report *store.HealthReport) error {
	r := a.ReaderOn(ctx, a.DB.Statement.ConnPool)
	var pageSize int64
	if err := r.Scan(pragmaQuery(cmp.Or(a.table.Schema, "main"), "page_size"), &pageSize); err != nil {
		return err
	}
	var rowBytes, indexedBytes float64
	err := r.Scan(averageSizeQuery(a.Keys.Name, pageSize), &rowBytes, &indexedBytes)
	if isMissingObject(err) { // The table is WITHOUT ROWID, so it cannot be sampled.
		return nil
	}
	if err != nil {
		return err
	}
	keys := float64(report.Keys)
	indexBytesPerKey := (indexedBytes + indexCount*indexEntryOverhead) / indexFill
	// Even an empty table or index has a page.
	report.Storage.TableBytes = max(int64(keys*rowBytes), pageSize)
	report.Storage.IndexBytes = max(int64(keys*indexBytesPerKey), indexCount*pageSize)
	return nil
}

// averageSizeQuery returns the average space that a row takes, and the average length of its indexed columns. A row
// that fits in a page is never split, so it also takes a share of the page's unused space. The length of a blob is in
// the row's header, so the responses are not read.
func averageSizeQuery(table string, pageSize int64) sqlbase.Query {
	return sqlbase.Query{
		Operation: "estimate the table's size",
		SQL: `WITH RECURSIVE "rowid span" (low, size) AS (
  SELECT (SELECT MIN(rowid) FROM ` + table + `), (SELECT MAX(rowid) FROM ` + table + `) - (SELECT MIN(rowid) FROM ` + table + `) + 1
), "sample numbers" (i) AS (
  SELECT 0 UNION ALL SELECT i + 1 FROM "sample numbers" WHERE i + 1 < ?
), "sampled rowids" (id) AS (
  SELECT (SELECT MIN(rowid) FROM ` + table + ` WHERE rowid >= s.low + CAST(1.0 * s.size * n.i / ? AS INTEGER))
  FROM "sample numbers" AS n, "rowid span" AS s
), "column lengths" (in_indexes, others) AS (
  SELECT LENGTH(CAST(source || event_id || claimed_at || COALESCE(expires_at, '') AS BLOB)),
    LENGTH(payload_digest) + COALESCE(LENGTH(response_header), 0) + COALESCE(LENGTH(response_raw), 0) + COALESCE(LENGTH(completed_at), 0)
  FROM ` + table + ` WHERE rowid IN "sampled rowids"
), "row lengths" (in_indexes, total, page) AS (
  SELECT in_indexes, in_indexes + others + ?, ? FROM "column lengths"
)
SELECT COALESCE(AVG(CASE WHEN total < page THEN 1.0 * page / (page / total) ELSE total END), 0), COALESCE(AVG(in_indexes), 0)
FROM "row lengths"`,
		Args: []any{sizeSample, sizeSample, rowOverhead, pageSize},
	}
}
