package sqlbase

import (
	"context"
	"maps"
	"slices"
	"strings"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// HealthSampleSize is the maximum number of keys that a health check counts. These databases cannot sample pages.
const HealthSampleSize = 100_000

// HealthChecks returns the checks of the schema, the indexes and expired keys, which run on conn.
func (a Admin) HealthChecks(conn gorm.ConnPool, retention store.RetentionPolicy) []store.HealthCheck {
	checkSchema := func(ctx context.Context, _ *store.HealthReport) error {
		return a.Store.CheckSchema(ctx, store.Executor{Conn: conn, Logger: logger.Discard})
	}
	checkIndexes := func(ctx context.Context, report *store.HealthReport) error {
		return a.ReaderOn(ctx, conn).checkIndexes(report)
	}
	checkOverdue := func(ctx context.Context, report *store.HealthReport) error {
		return a.ReaderOn(ctx, conn).checkOverdue(retention, report)
	}
	return []store.HealthCheck{checkSchema, checkIndexes, checkOverdue}
}

func (r Reader) checkIndexes(report *store.HealthReport) error {
	indexed, err := collectRows(r, r.Syntax.IndexedColumnsQuery(), scanString)
	if err != nil {
		return err
	}
	var missing, statements []string
	for _, column := range []string{"claimed_at", "expires_at"} {
		if !slices.Contains(indexed, column) {
			missing = append(missing, column)
			statements = append(statements, r.Syntax.CreateIndex(column))
		}
	}
	if len(missing) == 0 {
		return nil
	}
	report.Add(store.Finding{
		Check:    "missing-index",
		Severity: store.Warning,
		Message:  "The table has no index on " + strings.Join(missing, " or ") + ". Sweeps and event searches may read the whole table.",
		Remedy:   "Run: " + strings.Join(statements, "; "),
	})
	return nil
}

// checkOverdue counts up to HealthSampleSize keys, and as many that expired more than store.OverdueGrace ago.
func (r Reader) checkOverdue(retention store.RetentionPolicy, report *store.HealthReport) error {
	total, err := r.countUpTo("", anyRow, HealthSampleSize)
	if err != nil {
		return err
	}
	withExpiry, err := r.countAsOverdue(Deletable(r.Clock, retention.Minimum, store.OverdueGrace), HealthSampleSize)
	if err != nil {
		return err
	}
	withoutExpiry, err := r.countAsOverdue(overdueWithoutExpiry(r.Clock, retention, store.OverdueGrace), HealthSampleSize)
	if err != nil {
		return err
	}
	overdue := sumBySource(withExpiry, withoutExpiry)
	var sources []store.SourceCount
	for _, source := range slices.Sorted(maps.Keys(overdue)) {
		sources = append(sources, store.SourceCount{Source: source, Overdue: overdue[source]})
	}
	report.AddKeyCounts(int64(total), sources)
	return nil
}
