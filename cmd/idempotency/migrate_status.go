package main

import (
	"database/sql"
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/migrations"
)

func (m *migrator) newStatus() *cobra.Command {
	command := &cobra.Command{
		Use:   "status",
		Short: "List the migrations and when they were applied",
		Long: `List the migrations and when "migrate up" applied them.

If you apply exported migrations with goose, use "goose status" instead.`,
		Example: `  idempotency migrate status --table app.event_keys`,
		Args:    cobra.NoArgs,
		RunE:    m.withDB(m.status),
	}
	m.addVersionTableFlag(command)
	m.addJSONFlag(command)
	return command
}

func (m *migrator) status(command *cobra.Command, _ []string, db *gorm.DB) error {
	pool, err := db.DB()
	if err != nil {
		return err
	}
	statuses, err := migrations.Status(command.Context(), pool, m.options(command)...)
	if err != nil {
		return err
	}
	unrecorded := "pending"
	if !statuses[0].Applied() && m.isTableUsable(command, pool) {
		unrecorded = "unknown"
		defer printNotes(command, m.versionedElsewhere()+` Use "goose status" or "idempotency migrate validate".`)
	}
	if m.json {
		return m.printStatusJSON(command.OutOrStdout(), statuses)
	}

	columns := tabwriter.NewWriter(command.OutOrStdout(), 0, 0, columnGap, ' ', 0)
	fmt.Fprintln(columns, "MIGRATION\tAPPLIED AT")
	for _, status := range statuses {
		appliedAt := unrecorded
		if status.Applied() {
			appliedAt = status.AppliedAt.UTC().Format(time.RFC3339)
		}
		fmt.Fprintf(columns, "%s\t%s\n", status.Name, appliedAt)
	}
	return columns.Flush()
}

func (m *migrator) printStatusJSON(out io.Writer, statuses []migrations.MigrationStatus) error {
	var entries []map[string]any
	for _, status := range statuses {
		entry := map[string]any{"version": status.Version, "name": status.Name, "applied_at": nil}
		if status.Applied() {
			entry["applied_at"] = status.AppliedAt.UTC()
		}
		entries = append(entries, entry)
	}
	return printJSON(out, map[string]any{"table": m.table.String(), "migrations": entries})
}

func (m *migrator) isTableUsable(command *cobra.Command, pool *sql.DB) bool {
	return migrations.Validate(command.Context(), pool, m.options(command)...) == nil
}

// versionedElsewhere explains why a table can exist although none of its migrations is recorded.
func (m *migrator) versionedElsewhere() string {
	return fmt.Sprintf("%s exists, but it was migrated with another tool or another --version-table.", m.table)
}
