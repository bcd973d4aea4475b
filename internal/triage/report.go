package triage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Runbook is the procedure for events that no provider will redeliver.
const Runbook = "https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md#the-provider-has-given-up"

// Report is the result of [Triage.Inspect].
type Report struct {
	// Health has the findings about the keys, followed by those about the backlog.
	Health *store.HealthReport

	FailuresTable TableStatus
	InboxTable    TableStatus
	Sources       []SourceBacklog
}

// DeprecatedReport converts a report to an *idempotency.Report, whose JSON the CLI prints along with the backlog of the
// same inspection. The root package sets it, like [Of].
var DeprecatedReport func(table string, report *Report) any

// TableState tells whether the figures of a table are known. Package doctor documents the values for users.
type TableState string

// The states.
const (
	TableReadable   TableState = "readable"
	TableAbsent     TableState = "absent"
	TableUnreadable TableState = "unreadable"
)

// TableStatus is the state of the failures table or the inbox table. Problem is set if the table is unreadable.
type TableStatus struct {
	State   TableState
	Problem string
}

// Inspect runs the health checks of the keys, and counts the events that have not been processed.
//
// A backlog that cannot be counted is reported as unreadable, even if the cause is the deadline of ctx. An error would
// hide the findings about the keys, and would fail the monitoring jobs of roles that may read only the keys.
func (t Triage) Inspect(ctx context.Context) (*Report, error) {
	health, err := t.Admin.Health(ctx, t.Retention)
	if err != nil {
		return nil, fmt.Errorf("inspect the idempotency keys table: %w", err)
	}
	backlog, err := t.Backlog(ctx)
	if errors.Is(ctx.Err(), context.Canceled) {
		return nil, fmt.Errorf("count the unprocessed events: %w", ctx.Err())
	}
	if err != nil {
		backlog = Backlog{Tables: Tables{Failures: err, Inbox: err}}
	}
	checkDeadLetters(health, backlog.Sources)
	checkStalledInbox(health, backlog.Sources)
	return &Report{
		Health:        health,
		FailuresTable: failuresStatus(t.Table.Failures(), backlog.Tables.Failures, health),
		InboxTable:    inboxStatus(t.Table.Inbox(), backlog.Tables.Inbox),
		Sources:       backlog.Sources,
	}, nil
}

// failuresStatus needs the findings because its query reads the keys too, and fails alike whichever table is missing.
func failuresStatus(table store.Table, cause error, health *store.HealthReport) TableStatus {
	keysUnusable := slices.ContainsFunc(health.Findings, func(f store.Finding) bool { return f.Check == "schema" })
	switch {
	case cause == nil:
		return TableStatus{State: TableReadable}
	case errors.Is(cause, store.ErrSchema) && !keysUnusable:
		return unreadablef("failed deliveries are not recorded, because the failures table %s is missing or invalid: %s", table, store.MigrateHint)
	}
	return unreadablef("the failures table %s cannot be read: %v", table, cause)
}

func inboxStatus(table store.Table, cause error) TableStatus {
	switch {
	case cause == nil:
		return TableStatus{State: TableReadable}
	case errors.Is(cause, store.ErrNoInbox):
		return TableStatus{State: TableAbsent}
	}
	return unreadablef("the inbox table %s cannot be read: %v", table, cause)
}

func unreadablef(format string, args ...any) TableStatus {
	return TableStatus{State: TableUnreadable, Problem: fmt.Sprintf(format, args...)}
}

func checkDeadLetters(health *store.HealthReport, sources []SourceBacklog) {
	var total int64
	var oldest time.Duration
	for _, source := range sources {
		total += source.Dead
		oldest = max(oldest, source.OldestDead)
	}
	if total == 0 {
		return
	}
	worst := slices.MaxFunc(sources, func(a, b SourceBacklog) int { return cmp.Compare(a.Dead, b.Dead) })
	health.Add(store.Finding{
		Check:    "dead-letters",
		Severity: store.Warning,
		Message: fmt.Sprintf("Dead letters in the inbox: %s. Source %q has the most, and the oldest failed %s ago. "+
			"These events were accepted, and will not be processed until you retry them.",
			formatTotal(total, sources), worst.Source, FormatAge(oldest)),
		Remedy: `Read the errors with "idempotency list --dead", and fix the cause. Run "idempotency discard" ` +
			`for events that must not be processed, and then "idempotency retry --all". See ` + Runbook,
	})
}

func checkStalledInbox(health *store.HealthReport, sources []SourceBacklog) {
	var stalled []SourceBacklog
	var pending int64
	for _, source := range sources {
		if source.Stalled() {
			stalled = append(stalled, source)
			pending += source.Pending
		}
	}
	if len(stalled) == 0 {
		return
	}
	worst := slices.MaxFunc(stalled, func(a, b SourceBacklog) int { return cmp.Compare(a.Overdue, b.Overdue) })
	health.Add(store.Finding{
		Check:    "stalled-inbox",
		Severity: store.Warning,
		Message: fmt.Sprintf("A message of source %q has been due for %s, and no worker has started it. "+
			"Stalled sources: %d. Their pending messages: %s.",
			worst.Source, FormatAge(worst.Overdue), len(stalled), formatTotal(pending, stalled)),
		Remedy: "Check that a process calls Inbox.Run, and that it registers a handler for each stalled source. If the workers are " +
			`busy, raise inbox.Config.Workers. "idempotency list --pending" shows the messages. See ` + Runbook,
	})
}

// formatTotal formats a sum of the counts of sources.
func formatTotal(total int64, sources []SourceBacklog) string {
	if slices.ContainsFunc(sources, func(s SourceBacklog) bool { return s.Capped }) {
		return "at least " + store.WithCommas(total)
	}
	return store.WithCommas(total)
}

// FormatAge formats a duration briefly, such as "45s", "12m", "3h 5m" or "2d 3h". It rounds down.
func FormatAge(age time.Duration) string {
	const day = 24 * time.Hour
	switch {
	case age < time.Minute:
		return fmt.Sprintf("%ds", max(age, 0)/time.Second)
	case age < time.Hour:
		return fmt.Sprintf("%dm", age/time.Minute)
	case age < day:
		return fmt.Sprintf("%dh %dm", age/time.Hour, age%time.Hour/time.Minute)
	}
	return fmt.Sprintf("%dd %dh", age/day, age%day/time.Hour)
}
