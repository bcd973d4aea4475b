package main

import (
	"errors"

	"github.com/spf13/cobra"
)

var errCannotRetry = errors.New("the CLI cannot retry an event, because payloads are not stored. " +
	"Fix the cause, then have the webhook provider, queue or client send the event again: a failed event has no key, " +
	`so its next delivery is processed. "idempotency list --failed" lists these events. ` +
	`To reprocess an event that succeeded, first delete its key with "idempotency forget"`)

// newRetry returns a hidden command that explains how to retry an event. Without it, cobra would respond to
// "redeliver" by suggesting deliver, which sends test data.
func newRetry() *cobra.Command {
	return &cobra.Command{
		Use:                "retry",
		Aliases:            []string{"redeliver", "replay", "reprocess", "resend"},
		Long:               wrapText(errCannotRetry.Error(), helpWidth),
		Hidden:             true,
		DisableFlagParsing: true,
		RunE:               func(*cobra.Command, []string) error { return errCannotRetry },
	}
}
