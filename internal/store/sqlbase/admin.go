package sqlbase

import (
	"context"
	"database/sql"
	"math"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// HealthSampleSize is the maximum number of keys that a health check counts. These databases cannot sample pages.
const HealthSampleSize = 100_000

// AdminStore is the part of a store that [Admin] needs.
type AdminStore interface {
	CheckSchema(ctx context.Context, e store.Executor) error
	QuotedTable() string
	Deletable(minimum store.Retentions, grace time.Duration) Condition
	RetentionApplies(ctx context.Context, e store.Executor, retentions store.Retentions) (bool, error)
}

// Admin is the part of store.Admin that MySQL and SQLite share. Each embeds it and adds Health.
type Admin struct {
	unimplementedAdmin

	DB    *gorm.DB
	Store AdminStore
}

// FindFailures implements store.Admin. These databases have no failures table.
func (Admin) FindFailures(context.Context, store.Key) ([]store.Failure, error) { return nil, nil }

// HasKeysWithoutExpiry implements store.Admin. In these databases every key has an expiry time.
func (Admin) HasKeysWithoutExpiry(context.Context) (bool, error) { return false, nil }

// DetectsEarlyDeletion implements store.Admin.
func (Admin) DetectsEarlyDeletion() bool { return false }

// RetentionApplies implements store.Admin.
func (a Admin) RetentionApplies(ctx context.Context, retentions store.Retentions) (bool, error) {
	e := store.Executor{Conn: a.DB.Statement.ConnPool, Logger: a.DB.Logger}
	return a.Store.RetentionApplies(ctx, e, retentions)
}

// CountOverdue implements store.Admin.
func (a Admin) CountOverdue(ctx context.Context, retention store.RetentionPolicy) ([]store.SourceCount, error) {
	return a.countKeys(ctx, a.DB.Statement.ConnPool, countKeysParams{
		among:   Condition{SQL: "TRUE"},
		overdue: a.Store.Deletable(retention.Minimum, 0),
		limit:   math.MaxInt64,
	})
}

// HealthChecks returns the checks of the schema and of overdue keys, which run on conn.
func (a Admin) HealthChecks(conn gorm.ConnPool, retention store.RetentionPolicy) []store.HealthCheck {
	checkSchema := func(ctx context.Context, _ *store.HealthReport) error {
		return a.Store.CheckSchema(ctx, store.Executor{Conn: conn, Logger: logger.Discard})
	}
	checkOverdue := func(ctx context.Context, report *store.HealthReport) error {
		total, sources, err := a.sampleKeys(ctx, conn, retention.Minimum)
		if err != nil {
			return err
		}
		report.AddKeyCounts(total, sources)
		return nil
	}
	return []store.HealthCheck{checkSchema, checkOverdue}
}

// sampleKeys counts up to HealthSampleSize keys, and the overdue keys of each source.
func (a Admin) sampleKeys(ctx context.Context, conn gorm.ConnPool, minimum store.Retentions) (total int64, sources []store.SourceCount, err error) {
	params := countKeysParams{
		among:   Condition{SQL: "TRUE"},
		overdue: a.Store.Deletable(minimum, store.OverdueGrace),
		limit:   HealthSampleSize,
	}
	sources, err = a.countKeys(ctx, conn, params)
	if err != nil {
		return 0, nil, err
	}
	for _, source := range sources {
		total += source.Keys
	}

	// Keys that a minimum retention protects can fill the sample, and hide the overdue ones.
	if total == HealthSampleSize && !minimum.IsZero() {
		params.among = params.overdue
		sources, err = a.countKeys(ctx, conn, params)
	}
	return total, sources, err
}

// countKeysParams select the keys that match among and expire first, up to limit.
type countKeysParams struct {
	among   Condition
	overdue Condition
	limit   int64
}

func (a Admin) countKeys(ctx context.Context, conn gorm.ConnPool, params countKeysParams) ([]store.SourceCount, error) {
	keys := "SELECT source, claimed_at, expires_at FROM " + a.Store.QuotedTable() + " WHERE " + params.among.SQL + " ORDER BY expires_at LIMIT ?"
	query := "SELECT source, COUNT(*), COUNT(CASE WHEN " + params.overdue.SQL + " THEN 1 END) FROM (" + keys + ") AS k GROUP BY source ORDER BY 2 DESC, 1"
	args := params.overdue.ArgsWith(params.among.ArgsWith(params.limit)...)

	var counts []store.SourceCount
	scan := func(rows *sql.Rows) error {
		var count store.SourceCount
		if err := rows.Scan(&count.Source, &count.Keys, &count.Overdue); err != nil {
			return err
		}
		counts = append(counts, count)
		return nil
	}
	e := store.Executor{Conn: conn, Logger: logger.Discard}
	if err := e.Query(ctx, scan, query, args...); err != nil {
		return nil, err
	}
	return counts, nil
}
