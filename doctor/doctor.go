// Package doctor checks the health of the idempotency_keys table and the inbox, suggests a fix for each problem, and counts
// the events that have not been processed.
//
// Call [Inspect] from a periodic job. Most findings do not stop deliveries, so use [idempotency.CheckSchema] for a
// readiness probe.
//
// # Checks
//
// The manual explains [each finding]. Which checks run depends on the database:
//
//   - All databases: schema, overdue-keys, missing-index, old-failures, failures-index and failures-table. After a schema
//     finding, the other checks of the keys do not run. A failures table that is known to be missing is not a finding.
//   - With an inbox table: dead-letters, failing-messages, uncounted-messages, stalled-inbox, inbox-schema and inbox-index.
//     If that table cannot be read, the finding is inbox-table.
//   - PostgreSQL: api-access, deleted-early, long-holder, privileges and, if no index is missing, incomplete-claims.
//   - Citus: also undistributed and inbox-distribution.
//   - MySQL and MariaDB: no-transactions, not-durable and replica.
//   - Group Replication: also multi-primary and outside-group.
//
// The checks see only what their own role may see. For long-holder, connect to the primary, as the application's role or
// one with pg_read_all_stats.
//
// The finding deleted-early detects only the loss of the oldest tenth of the table or more, and only until the next
// ANALYZE, usually within a minute. So also set each source's RetryHorizon, and read [Report.OldestKeys].
//
// The package imports GORM and this module's own packages, but no database driver.
//
// [each finding]: https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md#findings
package doctor

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// Severity is the urgency of a [Finding].
type Severity string

// The severities.
const (
	// Critical means that deliveries fail, or that events are reprocessed. Investigate immediately.
	Critical Severity = "critical"

	// Warning means that events are at risk, or are not being processed. Investigate within a day.
	Warning Severity = "warning"
)

// Finding is a problem with the table or the inbox. A report has at most one finding per Check.
type Finding struct {
	// Check identifies the problem, such as "overdue-keys". It is stable across versions, so alerts can rely on it.
	Check string `json:"check"`

	// Severity is the urgency of the problem.
	Severity Severity `json:"severity"`

	// Message describes the problem, with numbers and their units.
	Message string `json:"message"`

	// Remedy describes how to fix the problem.
	Remedy string `json:"remedy"`
}

// Report is the result of [Inspect]. The counts of keys are estimates if the table is larger than the sample.
type Report struct {
	// Table is the table's name, as in idempotency.Config.Table.
	Table string `json:"table"`

	// Cluster is "galera", "group-replication-single-primary" or "group-replication-multi-primary" for a node of such a
	// MySQL or MariaDB cluster, and otherwise empty.
	Cluster string `json:"cluster,omitempty"`

	// Findings is empty if the table and the inbox are healthy. It is never nil.
	Findings []Finding `json:"findings"`

	// Keys is the number of keys in the table.
	Keys int64 `json:"keys"`

	// Overdue is the number of keys that expired more than a day ago.
	Overdue int64 `json:"overdue_keys"`

	// Bytes is the size of the table, including its indexes and partitions. On MySQL it is InnoDB's estimate, and on
	// SQLite it is estimated from 1,000 rows. It is zero if the size is unknown, such as with a "schema" finding.
	Bytes int64 `json:"bytes"`

	// Backlog counts the events that have not been processed. Dead letters, a stalled inbox and a message that is still
	// failing after an hour are also findings. So is a failure that is over a day old, unless it is from the HTTP or gRPC
	// middleware, whose clients may never retry.
	Backlog Backlog `json:"backlog"`

	// OldestKeys has the sources in idempotency.Config.Sources that have a RetryHorizon, sorted by name. It is never nil.
	OldestKeys []OldestKey `json:"oldest_keys"`
}

// Inspect checks the health of the idempotency_keys table and the inbox, using the retention settings of the plugin that is
// registered on db. It is read-only, and cheap enough to run every minute.
//
// A problem with the table is a finding, not an error. Inspect returns an error, and no report, if a check of the keys
// could not run: db is invalid or in a transaction, ctx is done, or the database returned an error. Figures that it cannot
// read in time are marked with [TableUnreadable] or [OldestKey.Problem].
//
// On PostgreSQL, each statement waits at most 500 ms for a lock, and runs for at most 5 seconds. On MySQL and SQLite, only
// ctx limits the duration of the checks, so give it a deadline.
func Inspect(ctx context.Context, db *gorm.DB) (*Report, error) {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		return nil, err
	}
	target, err := triage.Of(db)
	if err != nil {
		return nil, err
	}
	inspected, err := target.Inspect(ctx)
	if err != nil {
		return nil, err
	}
	if err := target.AddOldestKeys(ctx, inspected); err != nil {
		return nil, err
	}
	health := inspected.HealthReport
	report := &Report{
		Table:      config.Table,
		Cluster:    string(health.Cluster),
		Findings:   []Finding{},
		Keys:       health.Keys,
		Overdue:    health.Overdue,
		Bytes:      health.Storage.TableBytes + health.Storage.IndexBytes,
		Backlog:    newBacklog(inspected.Backlog),
		OldestKeys: []OldestKey{},
	}
	for _, key := range inspected.OldestKeys {
		report.OldestKeys = append(report.OldestKeys, OldestKey(key))
	}
	for _, f := range health.Findings {
		report.Findings = append(report.Findings, Finding{Check: f.Check, Severity: Severity(f.Severity), Message: f.Message, Remedy: f.Remedy})
	}
	return report, nil
}
