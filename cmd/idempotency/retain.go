package main

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

func newRetain() *cobra.Command {
	a := application{access: connect.ReadWrite}
	var source string
	var yes bool
	command := &cobra.Command{
		Use:   "retain --source NAME --retention AGE",
		Short: "Change the retention of a source's existing keys",
		Long: `Change the retention of a source's existing keys: each expires at its claim time
plus AGE. New keys still get the retention in the application's Config, so
change that too.

To lengthen a retention:

  1. If a sweeper cannot get the new retention, as in another service, stop it.
  2. Deploy the retention in the Config of every process, and pass it to any
     sweep job. Sweepers that have it keep the existing keys too.
  3. If you stopped a sweeper, run this command after the last old process has
     stopped. Then restart that sweeper.
  4. On PostgreSQL, run ANALYZE on the table as its owner. Otherwise doctor can
     report earlier sweeps as deleted-early.
  5. Pass the retention to any doctor job. Raise a horizon only when the source
     has a key of that age.

To shorten a retention, run this before the deploy. A sweeper with a longer
explicit retention still keeps the keys for that long. Without --yes, the
command first reads the source's keys, and asks before it shortens any.

On PostgreSQL, the alert IdempotencyKeysDeletedEarly takes the key that expires
first for the oldest. So it can fire while a source's keys have different
retentions. To clear it, run this command to completion after the deploy.

Keys are updated in small batches, and in-flight keys are skipped. It is safe to
interrupt and rerun this.`,
		Example: `  idempotency retain --source adyen --retention 60d`,
		Args:    cobra.NoArgs,
		PreRun: func(*cobra.Command, []string) {
			a.config.Sources = map[string]idempotency.SourceConfig{source: {Retention: a.config.Retention}}
			a.config.Retention = unknownRetention // Other sources are not changed.
		},
		RunE: a.withDB(func(command *cobra.Command, _ []string, db *gorm.DB) error {
			ctx := command.Context()
			if !yes {
				if err := a.confirmRetention(command, db, source); err != nil {
					return err
				}
			}
			changed, err := a.setRetention(ctx, source)
			if err != nil {
				return err
			}
			fmt.Fprintf(command.OutOrStdout(), "Changed the expiry time of %s of source %q.\n", quantity(changed, "key"), source)
			return nil
		}),
	}
	a.addFlags(command)
	flags := command.Flags()
	flags.StringVar(&source, "source", "", "`NAME` of the source")
	a.addRetentionFlag(command, "keep the keys until this `AGE`, such as 60d")
	flags.BoolVarP(&yes, "yes", "y", false, "accept a short retention without confirmation")
	for _, required := range []string{"source", "retention"} {
		_ = command.MarkFlagRequired(required) // The flag exists.
	}
	return command
}

// setRetention rewrites the expiry times of a source's keys in batches, and returns how many it changed. If ctx is done
// between batches, it stops without an error.
func (a *application) setRetention(ctx context.Context, source string) (int64, error) {
	const (
		batchSize = 5000
		pause     = 100 * time.Millisecond // This lets deliveries and the database's cleanup keep up.
	)
	var changed int64
	params := store.RetentionParams{Source: source, Retention: a.config.Sources[source].Retention, Limit: batchSize}
	for {
		batch, err := a.triage.Admin.SetRetention(ctx, params)
		if err != nil {
			return changed, fmt.Errorf("stopped after changing %s: %w", quantity(changed, "key"), err)
		}
		if params.AfterEventID == "" && batch.LastEventID == "" {
			return 0, fmt.Errorf(`source %q has no keys (names are case-sensitive): run "idempotency stats" to list the sources`, source)
		}
		changed += batch.Changed
		if batch.LastEventID == "" || !sleep(ctx, pause) {
			return changed, nil
		}
		params.AfterEventID = batch.LastEventID
	}
}
