package sqlite

import (
	"cmp"
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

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
