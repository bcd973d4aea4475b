// Package doctor says what is wrong with the table of keys, and what to do about it. It looks at what only this library
// knows of; dead rows and the size of indexes are in every monitoring of PostgreSQL.
package doctor

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/inspection"
)

// Severity says how soon somebody has to look at a [Finding].
type Severity string

// The severities.
const (
	Critical Severity = "critical" // deliveries fail, or events take effect again: look at it now
	Warning  Severity = "warning"  // works, and will not for ever: look at it within a day
)

// Finding is something about the table that is not as it should be. A report has at most one of each Check.
type Finding struct {
	Check    string   `json:"check"` // a word that stays the same from version to version, for alerts: "overdue-keys"
	Severity Severity `json:"severity"`
	Message  string   `json:"message"` // what is wrong, with numbers and their units
	Remedy   string   `json:"remedy"`  // what to run or to change
}

// Report is what [Inspect] found. The numbers of keys are estimates if the table is larger than the sample.
type Report struct {
	Table    string    `json:"table"`    // as in idempotency.Config.Table
	Findings []Finding `json:"findings"` // never nil; empty if all is well
	Keys     int64     `json:"keys"`
	Overdue  int64     `json:"overdue_keys"` // whose end came more than a day ago
}

// Inspect looks at the table of keys. It goes by the idempotency.Config of the plugin that db is registered with: its
// retentions and sources.
//
// It is cheap enough for every minute, however large the table is: it reads catalogues, the index of incomplete claims,
// and about 256 pages of the table, chosen at random; 16,384 before it says that keys were deleted early. It writes
// nothing. Each statement gives up after waiting 500 ms for a lock, and after 5 s in all. On MySQL and SQLite it
// reads the 100,000 keys that end first, for as long as ctx lets it, and counts these; beyond them Keys is MySQL's
// estimate. It also reads any expired keys that a longer retention protects.
//
// What is wrong with the table is a finding and no error. An error means that something could not be looked at, and
// comes without a report: a bad handle, one in a transaction, a table that Citus has distributed, the context's end, or
// what the database says.
func Inspect(ctx context.Context, db *gorm.DB) (*Report, error) {
	config, err := idempotency.ConfigOf(db)
	if err != nil {
		return nil, err
	}
	found, err := inspection.Inspect(ctx, db, config.Table)
	if err != nil {
		return nil, err
	}
	report := &Report{Table: config.Table, Findings: []Finding{}, Keys: found.Keys, Overdue: found.Overdue}
	for _, f := range found.Findings {
		report.Findings = append(report.Findings, Finding{f.Check, Severity(f.Severity), f.Message, f.Remedy})
	}
	return report, nil
}
