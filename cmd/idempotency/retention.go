package main

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// unknownRetention is the retention if no flag sets one. Keys then expire at their stored expiry time, and keys from
// earlier versions, which have none, are kept.
const unknownRetention = store.UnknownRetention

// addRetentionFlag adds --retention to a command.
func (a *application) addRetentionFlag(command *cobra.Command, usage string) {
	command.Flags().Func("retention", usage, func(text string) (err error) {
		a.config.Retention, err = parsePositiveDuration(text)
		return err
	})
}

// addRetentionAndSourceFlags adds --retention and --source to a command.
func (a *application) addRetentionAndSourceFlags(command *cobra.Command) {
	a.addRetentionFlag(command, "the application's Config.Retention: an `AGE` such as 30d or 48h")
	a.config.Sources = make(map[string]idempotency.SourceConfig)
	const usage = "retention and retry horizon of one source, as `NAME=AGE[/HORIZON]` (repeatable)"
	command.Flags().Func("source", usage, func(text string) error {
		name, source, err := parseSource(text)
		if err != nil {
			return err
		}
		a.config.Sources[name] = source
		return nil
	})
}

// parseSource parses the value of --source, which has the form NAME=AGE or NAME=AGE/HORIZON.
func parseSource(text string) (string, idempotency.SourceConfig, error) {
	var source idempotency.SourceConfig
	name, ages, hasAge := strings.Cut(text, "=")
	if !hasAge {
		return "", source, fmt.Errorf("this flag sets a source's retention and is not a filter: expected NAME=AGE, such as %s=30d", name)
	}
	age, horizon, hasHorizon := strings.Cut(ages, "/")
	retention, err := parsePositiveDuration(age)
	if err != nil {
		return "", source, err
	}
	source.Retention = retention
	if hasHorizon {
		source.RetryHorizon, err = parsePositiveDuration(horizon)
	}
	return name, source, err
}

// confirmRetention asks for confirmation if the retention flags would expire keys suspiciously early, which suggests a
// typo or a missing --source.
func (a *application) confirmRetention(command *cobra.Command, db *gorm.DB) error {
	if a.retentions().Shortest() == unknownRetention {
		return nil
	}
	if err := idempotency.CheckSchema(command.Context(), db); err != nil {
		return err
	}
	return a.confirmIfShort(command)
}

// confirmBackfill is confirmRetention for a sweep. It asks only if there are keys without a stored expiry time, because
// the flags cannot make other keys expire earlier.
func (a *application) confirmBackfill(command *cobra.Command, db *gorm.DB) error {
	if a.retentions().Shortest() == unknownRetention {
		return nil
	}
	if err := idempotency.CheckSchema(command.Context(), db); err != nil {
		return err
	}
	needsBackfill, err := a.admin.HasKeysWithoutExpiry(command.Context())
	if err != nil {
		return err
	}
	if !needsBackfill {
		return nil
	}
	return a.confirmIfShort(command)
}

// confirmIfShort asks for confirmation if a retention is under a day, or shorter than that of a source's existing keys.
func (a *application) confirmIfShort(command *cobra.Command) error {
	ctx := command.Context()
	shortest := a.retentions().Shortest()
	if shortest < dayDuration {
		const question = "A retention of %s is less than a day (m means minutes; a month is 30d). Continue?"
		return confirm(command, fmt.Sprintf(question, formatDuration(shortest)))
	}
	sample, err := a.admin.Stats(ctx, store.StatsParams{MaxPages: 256, Retention: a.retention})
	if err != nil {
		return err
	}
	for _, source := range sample.Sources {
		given := a.retentionOf(source.Source)
		if given < source.LongestRetention {
			const question = "Source %q has keys with a retention of %s, but you specified %s. " +
				"A duplicate that arrives after its key is deleted is reprocessed. Continue?"
			stored := source.LongestRetention.Round(time.Second)
			return confirm(command, fmt.Sprintf(question, source.Source, formatDuration(stored), formatDuration(given)))
		}
	}
	return nil
}

// retentionOf returns the retention that the flags set for a source.
func (a *application) retentionOf(source string) time.Duration {
	return cmp.Or(a.config.Sources[source].Retention, a.config.Retention)
}

// retentions returns the retentions set by the flags. The default has the key "".
func (a *application) retentions() store.Retentions {
	retentions := store.Retentions{"": a.config.Retention}
	for name, source := range a.config.Sources {
		retentions[name] = source.Retention
	}
	return retentions
}
