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

// Runbook is the page with the procedures for unprocessed events.
const Runbook = "https://github.com/gorm-idempotency/idempotency/blob/main/docs/troubleshooting.md"

// FindingsGuide is the page that has a heading for each finding.
const FindingsGuide = "https://github.com/gorm-idempotency/idempotency/blob/main/docs/operations.md"

// Report is the result of [Triage.Inspect]. The findings about the tables precede those about the backlog.
type Report struct {
	*store.HealthReport

	Backlog Backlog

	// OldestKeys is empty until [Triage.AddOldestKeys] is called.
	OldestKeys []OldestKey
}

// Has reports whether a check has a finding.
func (r *Report) Has(check string) bool {
	return slices.ContainsFunc(r.Findings, func(f store.Finding) bool { return f.Check == check })
}

func (r *Report) remove(check string) {
	r.Findings = slices.DeleteFunc(r.Findings, func(f store.Finding) bool { return f.Check == check })
}

// TableStatus converts a field of [Tables] to the fields of a doctor.TableStatus.
func TableStatus(cause error) (state, problem string) {
	switch {
	case cause == nil:
		return "readable", ""
	case errors.Is(cause, store.ErrNoInbox):
		return "absent", ""
	}
	return "unreadable", cause.Error()
}

// Inspect runs the health checks of the keys, and counts the events that have not been processed.
//
// A backlog that cannot be counted is reported as unreadable, even if the cause is the deadline of ctx. An error would
// hide the findings about the keys.
func (t Triage) Inspect(ctx context.Context) (*Report, error) {
	health, err := t.Admin.Health(ctx, t.Retention)
	if err != nil {
		return nil, fmt.Errorf("inspect the idempotency keys table: %w", err)
	}
	backlog, err := t.Backlog(ctx)
	if err != nil {
		return nil, fmt.Errorf("count the unprocessed events: %w", err)
	}
	report := &Report{HealthReport: health, Backlog: backlog}
	if t.Retention.Fallback[""] == store.UnknownRetention { // The store's finding compares the keys with that retention.
		report.remove(store.CheckDeletedEarly)
	}
	checkUnreadableFailures(report)
	t.checkUnreadableInbox(ctx, report)
	checkOldFailures(health, backlog.Sources)
	checkDeadLetters(health, backlog.Sources)
	checkFailingMessages(health, backlog)
	checkUncountedMessages(health, backlog)
	checkStalledInbox(health, backlog.Sources)
	return report, nil
}

// checkUnreadableFailures accepts a missing table, because AutoMigrate creates none.
func checkUnreadableFailures(report *Report) {
	problem := report.Backlog.Tables.Failures
	hasOtherCause := report.Has("schema") || report.Has("privileges")
	if problem == nil || errors.Is(problem, store.ErrSchema) || hasOtherCause {
		return
	}
	report.Add(store.Finding{
		Check:    "failures-table",
		Severity: store.Warning,
		Message:  fmt.Sprintf("Failed events cannot be counted: %v.", problem),
		Remedy:   "Unless a migration has locked the table, grant this role SELECT on it. See " + FindingsGuide + "#failures-table",
	})
}

// checkUnreadableInbox keeps the absence of other findings about the inbox from being mistaken for health.
func (t Triage) checkUnreadableInbox(ctx context.Context, report *Report) {
	tables := report.Backlog.Tables
	if !tables.HidesMessages() || report.Has("inbox-schema") || t.inboxIsApplications(ctx) {
		return
	}
	report.Add(store.Finding{
		Check:    "inbox-table",
		Severity: store.Warning,
		Message:  fmt.Sprintf("Dead letters and a stalled inbox cannot be detected: %v.", tables.Inbox),
		Remedy:   "Unless a migration has locked the table, grant this role SELECT on it. See " + FindingsGuide + "#inbox-table",
	})
}

// inboxIsApplications reports whether the application is known to have its own table with the inbox's name.
func (t Triage) inboxIsApplications(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, failingTimeout) // On MySQL, this waits for a locked table.
	defer cancel()
	return t.keys.Catalog().IsForeign(store.ReadCatalog(ctx, t.pool.Conn), t.Table.Inbox(), store.InboxIdentity)
}

// These are the sources of the middleware for APIs, whose clients may never retry a failed request.
const (
	HTTPSource = "http"
	GRPCSource = "grpc"
)

// oldFailureAge leaves time for a sender's own retries.
const oldFailureAge = 24 * time.Hour

func checkOldFailures(health *store.HealthReport, sources []SourceBacklog) {
	affected := slices.DeleteFunc(slices.Clone(sources), func(source SourceBacklog) bool {
		isAPI := source.Source == HTTPSource || source.Source == GRPCSource
		return isAPI || source.OldestFailure <= oldFailureAge
	})
	if len(affected) == 0 {
		return
	}
	worst := slices.MaxFunc(affected, func(a, b SourceBacklog) int { return cmp.Compare(a.OldestFailure, b.OldestFailure) })
	health.Add(store.Finding{
		Check:    "old-failures",
		Severity: store.Warning,
		Message: fmt.Sprintf("An event of source %q first failed %s ago, and is still unresolved. Its sender may have stopped retrying. "+
			"Sources with a failure that is over a day old: %d.", worst.Source, FormatAge(worst.OldestFailure), len(affected)),
		Remedy: `Read the errors with "idempotency list --failed", fix the cause, and have the sender resend the events. ` +
			`If you resolve an event by hand instead, first run "idempotency settle". If it had a different payload or no valid ID, ` +
			`neither helps: check it, and run "idempotency discard". See ` + Runbook + "#retrying-a-failed-event",
	})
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
		Remedy: `Read the errors with "idempotency list --dead", and fix the cause. Run "idempotency settle" ` +
			`for events that must not be processed, and then "idempotency retry --all". See ` + Runbook + "#dead-letters",
	})
}

// failingAfter is the age at which a pending message that has failed is a finding. The time of its first failure is not stored.
const failingAfter = time.Hour

func checkFailingMessages(health *store.HealthReport, backlog Backlog) {
	var total int64
	var worst string
	for _, source := range backlog.Sources {
		total += source.Retrying
		if backlog.oldestRetrying[source.Source] > backlog.oldestRetrying[worst] {
			worst = source.Source
		}
	}
	oldest := backlog.oldestRetrying[worst]
	if oldest < failingAfter {
		return
	}
	health.Add(store.Finding{
		Check:    "failing-messages",
		Severity: store.Warning,
		Message: fmt.Sprintf("Pending messages that are failing: %s. The oldest, of source %q, was received %s ago. "+
			"The inbox is still retrying them.", formatTotal(total, backlog.Sources), worst, FormatAge(oldest)),
		Remedy: `Read the errors with "idempotency list --pending", and fix the cause. Then run "idempotency retry" with --source and --error, ` +
			"so that the messages need not wait for their next attempt. See " + Runbook + "#a-service-was-down",
	})
}

func checkUncountedMessages(health *store.HealthReport, backlog Backlog) {
	if backlog.RetryingProblem == nil {
		return
	}
	health.Add(store.Finding{
		Check:    "uncounted-messages",
		Severity: store.Warning,
		Message:  fmt.Sprintf("The inbox has a large backlog, and more messages may be failing than were counted: %v.", backlog.RetryingProblem),
		Remedy: `Run "idempotency retry --all --dry-run", which lists the errors without a time limit, and changes nothing. See ` +
			Runbook + "#a-service-was-down",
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
			`busy, raise inbox.Config.Workers. "idempotency list --pending" shows the messages. See ` + Runbook + "#nothing-is-processed",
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
