// Package inspection looks at the table of keys. The package doctor says what it is for; the root package has an older
// report of the same.
package inspection

import (
	"context"
	"database/sql"
	"fmt"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/postgres"
)

// The severities.
const (
	critical = "critical"
	warning  = "warning"
)

// Finding is something about the table that is not as it should be.
type Finding struct{ Check, Severity, Message, Remedy string }

// Report is what was found. The numbers of keys are estimates if the table is larger than the sample.
type Report struct {
	Findings []Finding

	Keys, Overdue int64
	Oldest        time.Time // claim in the sample; zero if there is none
	Sampled       int64     // pages, at most

	postgres.Numbers

	Sessions []postgres.Session
}

func (r *Report) find(check, severity, message, remedy string) {
	r.Findings = append(r.Findings, Finding{check, severity, message, remedy})
}

// inspection is one under way. docs/operations.md has a heading for each check.
type inspection struct {
	table     store.Table
	retention store.RetentionPolicy
	q         gorm.ConnPool
	report    Report
}

// RetentionOf returns the policy of the plugin that db is registered with. The root package sets it, so that doctor and
// the CLI count expired keys as the sweeper does, without the policy becoming public API.
var RetentionOf func(db *gorm.DB) (store.RetentionPolicy, error)

// Inspect checks a table without writing to it.
func Inspect(ctx context.Context, db *gorm.DB, table string) (*Report, error) {
	retention, err := RetentionOf(db)
	if err != nil {
		return nil, err
	}
	parsed, err := store.ParseTable(table)
	if err != nil {
		return nil, err
	}
	session := db.Session(&gorm.Session{NewDB: true, Context: ctx})
	if db.Name() != "sqlite" { // There, even a read-only BEGIN may wait for the write lock.
		session = session.Begin(&sql.TxOptions{Isolation: sql.LevelReadCommitted, ReadOnly: true})
		if session.Error != nil {
			return nil, fmt.Errorf("inspect the table of keys: %w", session.Error)
		}
		defer session.Rollback()
	}
	i := inspection{table: parsed, retention: retention, q: session.Statement.ConnPool}
	if err := i.run(ctx, i.checks(session)); err != nil {
		return nil, fmt.Errorf("inspect the table of keys: %w", err)
	}
	return &i.report, nil
}
