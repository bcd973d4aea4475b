//nolint:staticcheck // idempotency.Report is deprecated as an API, but scripts still depend on its JSON format.
package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func newDoctor() *cobra.Command {
	var a application
	command := &cobra.Command{
		Use:   "doctor",
		Short: "Say what is wrong with the table of keys, and what to do about it",
		Long: `Say what is wrong with the table of keys, and what to do about it.

It reads a small sample of the table, however large that is, and writes nothing,
so that it may run every minute. Without --retention, which says the same as in
the application's Config, it does not look for keys that were deleted too early,
nor for overdue ones that an earlier version has claimed.

Checks that cannot run are listed as NOT CHECKED, and do not affect the exit
status. Only PostgreSQL can detect keys that were deleted too early.`,
		Example: `  idempotency doctor --retention 30d --source stripe=45d/30d

  # for an alert
  idempotency doctor --retention 30d --json | jq -r '.findings[].check'`,
		Args:   cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) { a.config.Retention = cmp.Or(a.config.Retention, unknownRetention) },
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			report, err := idempotency.Inspect(command.Context(), db)
			if err != nil {
				return err
			}
			a.addSkippedChecks(command.Context(), report, db.Name())
			out := command.OutOrStdout()
			if a.json {
				err = printJSON(out, report)
			} else {
				printReport(out, report)
			}
			if err == nil && !report.Healthy() {
				return errFindings
			}
			return err
		}),
	}
	a.addFlags(command)
	a.addRetentionAndSourceFlags(command)
	a.addJSONFlag(command)
	return command
}

// addSkippedChecks lists the checks that could not run, so that the absence of their findings is not mistaken for health.
func (a *application) addSkippedChecks(ctx context.Context, r *idempotency.Report, dialect string) {
	switch {
	case !a.admin.DetectsEarlyDeletion():
		markSkipped(r, store.CheckDeletedEarly, "It needs PostgreSQL's column statistics, which record the age of keys that have since been deleted.")
	case a.config.Retention == unknownRetention:
		markSkipped(r, store.CheckDeletedEarly, "How long keys are kept is not known: give --retention, as in the application's Config.")
	}
	switch {
	case dialect != "postgres":
		markSkipped(r, "long-holder", "It needs PostgreSQL's pg_locks, which shows the transactions that hold keys.")
		markSkipped(r, "incomplete-claims", "It needs PostgreSQL's partial index. To search the whole table, select the rows WHERE completed_at IS NULL.")
	case hasFinding(r, "missing-index"):
		markSkipped(r, "incomplete-claims", "It runs only if no index is missing.")
	}
	if hasFinding(r, "schema") { // The failures table cannot be queried without the key table.
		return
	}
	if problem := a.failuresTableProblem(ctx); problem != "" {
		markSkipped(r, "failures-table", "Failed events cannot be listed: "+problem+".")
	}
}

func hasFinding(r *idempotency.Report, check string) bool {
	return slices.ContainsFunc(r.Findings, func(f idempotency.Finding) bool { return f.Check == check })
}

// markSkipped replaces the findings of a check with a note that it was skipped.
func markSkipped(r *idempotency.Report, check, reason string) {
	r.Findings = slices.DeleteFunc(r.Findings, func(f idempotency.Finding) bool { return f.Check == check })
	r.Skipped = append(r.Skipped, idempotency.Skipped{Check: check, Reason: reason})
}

func printReport(out io.Writer, r *idempotency.Report) {
	fmt.Fprintf(out, "%s: about %s keys, %s of them overdue. Findings: %d\n", r.Table, humanize.Comma(r.Keys), humanize.Comma(r.Overdue), len(r.Findings))
	if r.Cluster != "" {
		fmt.Fprintf(out, "Cluster: %s\n", r.Cluster)
	}
	for _, f := range r.Findings {
		fmt.Fprintf(out, "\n%s  %s\n%s\n> %s\n", strings.ToUpper(f.Severity.String()), f.Check, f.Message, f.Remedy)
	}
	for _, s := range r.Skipped {
		fmt.Fprintf(out, "\nNOT CHECKED  %s\n%s\n", s.Check, s.Reason)
	}
}
