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

func newDoctor(stdout io.Writer) *cobra.Command {
	var a application
	command := &cobra.Command{
		Use:   "doctor",
		Short: "Check the table's health and suggest fixes",
		Long: `Check the health of the idempotency_keys table, and suggest a fix for each
problem. The exit code is 2 if there are any findings.

This reads a small sample of the table and writes nothing, so it is safe to run
every minute. It reports expired keys only after a day, to allow for a nightly
sweep. "sweep --dry-run" counts all of them.

Pass the application's Config.Retention as --retention. Without it, doctor
cannot detect keys that were deleted too early, and ignores keys that an earlier
version stored without an expiry time.

Checks that cannot run are listed as NOT CHECKED, and do not affect the exit
code. Early deletion can be detected only on PostgreSQL.`,
		Example: `  idempotency doctor --retention 30d --source stripe=45d/30d

  # Print the finding IDs, for an alert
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
				fmt.Fprint(out, wrapText(formatReport(report), terminalWidth(stdout)))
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

// addSkippedChecks lists the checks that could not run, so that the absence of their findings is not mistaken for
// health.
func (a *application) addSkippedChecks(ctx context.Context, r *idempotency.Report, dialect string) {
	switch {
	case !a.admin.DetectsEarlyDeletion():
		markSkipped(r, store.CheckDeletedEarly, "Requires PostgreSQL, whose column statistics record the age of deleted keys.")
	case a.config.Retention == unknownRetention:
		markSkipped(r, store.CheckDeletedEarly, "Requires --retention. Pass the application's Config.Retention.")
	}
	switch {
	case dialect != "postgres":
		markSkipped(r, "long-holder", "Requires PostgreSQL, whose pg_locks shows the transactions that hold keys.")
		markSkipped(r, "incomplete-claims", "Requires PostgreSQL's partial index. To check manually, select the rows WHERE completed_at IS NULL.")
	case hasFinding(r, "missing-index"):
		markSkipped(r, "incomplete-claims", "Requires all indexes. Create the missing ones first.")
	}
	if hasFinding(r, "schema") { // The failures table cannot be queried without the keys table.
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

// formatReport returns the text output of doctor.
func formatReport(r *idempotency.Report) string {
	var out strings.Builder
	if hasFinding(r, "schema") { // The keys could not be counted.
		fmt.Fprintf(&out, "%s: missing or unusable\n", r.Table)
	} else {
		fmt.Fprintf(&out, "%s: about %s, %s expired more than a day ago\n", r.Table, quantity(r.Keys, "key"), humanize.Comma(r.Overdue))
	}
	if r.Cluster != "" {
		fmt.Fprintf(&out, "Cluster: %s\n", r.Cluster)
	}
	fmt.Fprintf(&out, "Findings: %d\n", len(r.Findings))
	for _, f := range r.Findings {
		fmt.Fprintf(&out, "\n%s  %s\n%s\nFix: %s\n", strings.ToUpper(f.Severity.String()), f.Check, f.Message, f.Remedy)
	}
	for _, s := range r.Skipped {
		fmt.Fprintf(&out, "\nNOT CHECKED  %s\n%s\n", s.Check, s.Reason)
	}
	return out.String()
}
