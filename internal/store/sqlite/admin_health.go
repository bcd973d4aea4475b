package sqlite

import (
	"context"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// The number of keys in a large table is estimated from evenly spaced ranges of its rowids.
const (
	rowidRanges    = 200
	rowidsPerRange = 100
)

// Health implements store.Admin.
func (a admin) Health(ctx context.Context, retention store.RetentionPolicy) (*store.HealthReport, error) {
	checks := append(a.HealthChecks(a.DB.Statement.ConnPool, retention), a.estimateKeys, a.estimateSize)
	return store.RunHealthChecks(ctx, checks...)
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
