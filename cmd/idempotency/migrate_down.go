package main

import (
	"database/sql"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/migrations"
)

func (m *migrator) newDown() *cobra.Command {
	var yes bool
	command := &cobra.Command{
		Use:     "down --yes",
		Short:   "Roll back the newest migration; the first one drops every key",
		Example: `  idempotency migrate down --yes --dsn postgres://user@localhost:5432/development`,
		Args:    cobra.NoArgs,
		PreRun:  func(*cobra.Command, []string) { m.access = readWrite },
		RunE: m.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			pool, err := db.DB()
			if err != nil {
				return err
			}
			before, err := m.appliedVersions(command, pool)
			if err != nil {
				return err
			}
			if !yes {
				if err := confirm(command, m.describeRollback(before)+" Are you sure?"); err != nil {
					return err
				}
			}
			if err := migrations.Down(command.Context(), pool, m.options(command)...); err != nil {
				return err
			}
			after, err := m.appliedVersions(command, pool)
			if err != nil {
				return fmt.Errorf("the rollback succeeded, but the current version cannot be read: %w", err)
			}
			fmt.Fprintln(command.OutOrStdout(), summarizeRollback(before, after))
			return nil
		}),
	}
	m.addVersionTableFlag(command)
	command.Flags().BoolVarP(&yes, "yes", "y", false, "roll back without asking for confirmation")
	return command
}

// appliedVersions returns the versions of the applied migrations, in ascending order.
func (m *migrator) appliedVersions(command *cobra.Command, pool *sql.DB) ([]int64, error) {
	statuses, err := migrations.Status(command.Context(), pool, m.options(command)...)
	if err != nil {
		return nil, err
	}
	var versions []int64
	for _, status := range statuses {
		if status.Applied() {
			versions = append(versions, status.Version)
		}
	}
	return versions, nil
}

// describeRollback returns what migrations.Down would drop. On every database, migration 1 creates the key table, and
// the later ones are a single step that drops only the failures table.
func (m *migrator) describeRollback(applied []int64) string {
	if len(applied) == 0 {
		return "No migration is recorded as applied, so there is nothing to roll back."
	}
	later := slices.DeleteFunc(slices.Clone(applied), func(version int64) bool { return version == 1 })
	if len(later) == 0 {
		return fmt.Sprintf("Rolling back migration 1 drops %s with every key, so redelivered events are reprocessed.", m.table)
	}
	return fmt.Sprintf("Rolling back %s drops the failures table %s, and keeps the keys.", nameMigrations(later), m.table.Failures())
}

// summarizeRollback describes the difference between two results of appliedVersions.
func summarizeRollback(before, after []int64) string {
	var current int64
	if len(after) > 0 {
		current = slices.Max(after)
	}
	rolledBack := slices.DeleteFunc(slices.Clone(before), func(version int64) bool { return slices.Contains(after, version) })
	if len(rolledBack) == 0 {
		return fmt.Sprintf("Nothing was rolled back. Current version: %d.", current)
	}
	return fmt.Sprintf("Rolled back %s. Current version: %d.", nameMigrations(rolledBack), current)
}

// nameMigrations returns a phrase such as "migration 2" or "migrations 2 and 3".
func nameMigrations(versions []int64) string {
	var numbers []string
	for _, version := range versions {
		numbers = append(numbers, fmt.Sprint(version))
	}
	if len(numbers) == 1 {
		return "migration " + numbers[0]
	}
	return "migrations " + strings.Join(numbers, " and ")
}
