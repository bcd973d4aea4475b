package main

import (
	"database/sql"
	"errors"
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
		Use:   "down",
		Short: "Roll back the latest migration",
		Long: `Roll back the latest migration, after asking for confirmation.

Rolling back migration 2 drops the failures table and keeps the keys. On
PostgreSQL, migrations 2 and 3 are rolled back together.

Rolling back migration 1 drops the idempotency_keys table with every key, so
redelivered events are reprocessed.`,
		Example: `  idempotency migrate down --dsn postgres://user@localhost:5432/development`,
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
			if len(before) == 0 && m.isTableUsable(command, pool) {
				defer printNotes(command, m.versionedElsewhere()+` Roll it back the same way, for example with "goose down".`)
			}
			if !yes {
				if err := m.confirmRollback(command, before); err != nil {
					return err
				}
			}
			return m.rollBack(command, pool, before)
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

// confirmRollback describes what migrations.Down would drop, and asks for confirmation. On every database, migration 1
// creates the keys table, and the later ones are a single step that drops only the failures table.
func (m *migrator) confirmRollback(command *cobra.Command, applied []int64) error {
	if len(applied) == 0 {
		return errors.New("nothing to roll back: no migration is recorded as applied")
	}
	later := slices.DeleteFunc(slices.Clone(applied), func(version int64) bool { return version == 1 })
	if len(later) == 0 {
		const question = "Rolling back migration 1 drops %s with every key, so redelivered events are reprocessed. Continue?"
		return confirm(command, fmt.Sprintf(question, m.table))
	}
	const question = "Rolling back %s drops the failures table %s, and keeps the keys. Continue?"
	return confirm(command, fmt.Sprintf(question, nameMigrations(later), m.table.Failures()))
}

// rollBack rolls back the latest of the applied migrations, and prints what that changed.
func (m *migrator) rollBack(command *cobra.Command, pool *sql.DB, applied []int64) error {
	if err := migrations.Down(command.Context(), pool, m.options(command)...); err != nil {
		return err
	}
	remaining, err := m.appliedVersions(command, pool)
	if err != nil {
		return fmt.Errorf("the rollback succeeded, but the current version cannot be read: %w", err)
	}
	var current int64
	if len(remaining) > 0 {
		current = slices.Max(remaining)
	}
	rolledBack := slices.DeleteFunc(slices.Clone(applied), func(version int64) bool { return slices.Contains(remaining, version) })

	out := command.OutOrStdout()
	switch {
	case len(rolledBack) == 0:
		fmt.Fprintf(out, "Nothing was rolled back. Current version: %d.\n", current)
		return nil
	case slices.Contains(rolledBack, 1):
		fmt.Fprintf(out, "Dropped %s with every key.\n", m.table)
	default:
		fmt.Fprintf(out, "Dropped %s. The keys were kept.\n", m.table.Failures())
	}
	fmt.Fprintf(out, "Rolled back %s. Current version: %d.\n", nameMigrations(rolledBack), current)
	return nil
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
