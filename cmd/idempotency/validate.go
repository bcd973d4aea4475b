package main

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/migrations"
)

var errIncompleteSchema = errors.New("the schema is incomplete: see the warnings")

// validation is the JSON output of migrate validate.
type validation struct {
	Table    string   `json:"table"`
	OK       bool     `json:"ok"`
	Findings []string `json:"findings"`
	Warnings []string `json:"warnings"`
}

func newValidate(a *application) *cobra.Command {
	var strict bool
	command := &cobra.Command{
		Use:   "validate",
		Short: "Check that the schema is usable and complete",
		Long: `Check that the schema is usable and complete, whichever tool created it. On
PostgreSQL, this requires no privileges on the table.

A missing index or failures table is a warning, because events can be processed
without them. The exit code is 2 if the keys table is missing or unusable, or if
there is a warning and --strict is set. It is 1 if the schema cannot be read.`,
		Example: `  idempotency migrate validate --strict
  idempotency migrate validate --table app.event_keys`,
		Args: cobra.NoArgs,
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			pool, err := db.DB()
			if err != nil {
				return err
			}
			warnings, failure := migrations.Warnings(command.Context(), pool, migrations.WithTable(a.config.Table))
			if failure != nil && !errors.Is(failure, idempotency.ErrSchema) {
				return failure
			}
			if strict && len(warnings) > 0 {
				failure = errIncompleteSchema
			}

			result := validation{Table: a.table.String(), OK: failure == nil, Findings: []string{}, Warnings: []string{}}
			result.Warnings = append(result.Warnings, warnings...)
			if failure != nil {
				result.Findings = append(result.Findings, failure.Error())
			}
			if a.json {
				return cmp.Or(printJSON(command.OutOrStdout(), result), failure)
			}
			result.print(command)
			return failure
		}),
	}
	a.addJSONFlag(command)
	command.Flags().BoolVar(&strict, "strict", false, "treat warnings as errors")
	return command
}

func (v validation) print(command *cobra.Command) {
	switch {
	case v.OK && len(v.Warnings) > 0:
		fmt.Fprintln(command.OutOrStdout(), v.Table, "is usable, but the schema is incomplete.")
	case v.OK:
		fmt.Fprintln(command.OutOrStdout(), "The schema of", v.Table, "is valid.")
	}
	printWarnings(command, v.Warnings)
}

func printWarnings(command *cobra.Command, warnings []string) {
	for _, warning := range warnings {
		printNotes(command, "warning: "+warning)
	}
}
