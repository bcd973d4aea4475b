package main

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

func newForget() *cobra.Command {
	a := application{access: readWrite}
	var yes bool
	command := &cobra.Command{
		Use:   "forget SOURCE ID --yes",
		Short: "Delete one key, so that its event takes effect again",
		Long: `Delete one key, so that the next delivery of its event takes effect again.

First undo the effect that the event has had: nothing else does. There is no way
back but another delivery of the event. Without --yes it asks, and in a script
it deletes nothing.`,
		Example: `  idempotency forget stripe evt_1Nv0FGQ9RKHgCVdK --yes

  # an id that begins with a dash
  idempotency forget --yes -- stripe -evt`,
		Args: cobra.ExactArgs(2),
		RunE: a.withDB(func(command *cobra.Command, args []string, db *gorm.DB) error {
			key, err := a.find(db, args[0], args[1])
			if err != nil {
				return err
			}
			event := fmt.Sprintf("event %q of source %q, claimed at %s", key.EventID, key.Source, key.ClaimedAt.UTC().Format(time.RFC3339))
			if !yes {
				if err := confirm(command, "The "+event+", will take effect again. Have you undone its effect?"); err != nil {
					return err
				}
			}
			if err := idempotency.Forget(command.Context(), db, args[0], args[1]); err != nil {
				return err
			}
			if a.json {
				return a.describe(key).print(command.OutOrStdout())
			}
			fmt.Fprintf(command.OutOrStdout(), "Deleted the key of %s.\n", event)
			return nil
		}),
	}
	a.addFlags(command)
	a.addJSONFlag(command)
	command.Flags().BoolVarP(&yes, "yes", "y", false, "its effect is undone: delete the key")
	return command
}
