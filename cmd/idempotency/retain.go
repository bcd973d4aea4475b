package main

import (
	"fmt"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func newRetain() *cobra.Command {
	var a application
	var source string
	var yes bool
	command := &cobra.Command{
		Use:   "retain --source NAME --retention AGE",
		Short: "Change how long the keys of a source are kept that are there",
		Long: `Change how long the keys of a source are kept that are there.

It rewrites their stored expiry times, so the change applies to every sweeper.
A sweeper with a longer explicit retention still keeps them for that long. It
works in small batches, and may be interrupted and repeated.`,
		Example: `  idempotency retain --source adyen --retention 60d`,
		Args:    cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) {
			a.config.Sources = map[string]idempotency.SourceConfig{source: {Retention: a.config.Retention}}
			a.config.Retention = forever // of the others, which are left alone
		},
		RunE: a.connected(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			ctx := command.Context()
			if !yes {
				if err := a.confirmRetention(command, db, true); err != nil {
					return err
				}
			}
			var all int64
			params := store.RetentionParams{Source: source, Retention: a.config.Sources[source].Retention, Limit: 5000}
			for more := true; more; {
				batch, err := a.admin.SetRetention(ctx, params)
				if err != nil {
					return fmt.Errorf("%s keys changed, and then: %w", humanize.Comma(all), err)
				}
				if params.AfterEventID == "" && batch.LastEventID == "" {
					return fmt.Errorf("the source %q has no keys: idempotency stats names those that have", source)
				}
				all += batch.Changed
				params.AfterEventID = batch.LastEventID
				more = batch.LastEventID != "" && wait(ctx, 100*time.Millisecond) // for deliveries and VACUUM to get ahead
			}
			fmt.Fprintf(command.OutOrStdout(), "%s keys of %q changed.\n", humanize.Comma(all), source)
			return ctx.Err()
		}),
	}
	a.addFlags(command)
	flags := command.Flags()
	flags.StringVar(&source, "source", "", "the source")
	a.addAge(command, "from the claim on: an `AGE` such as 60d")
	flags.BoolVarP(&yes, "yes", "y", false, "the retention is meant, though it is short")
	for _, required := range []string{"source", "retention"} {
		_ = command.MarkFlagRequired(required) // the command has it
	}
	return command
}
