package main

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"slices"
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
	a.addRetentionFlag(command, "Config.Retention: an `AGE` such as 30d or 48h")
	a.config.Sources = make(map[string]idempotency.SourceConfig)
	command.Flags().Func("source", "one of Config.Sources: `NAME=AGE[/HORIZON]` (repeatable)", func(text string) error {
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
		return "", source, fmt.Errorf("want its retention too, such as %s=30d", name)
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

// parseAge is the former name of parsePositiveDuration.
func parseAge(text string) (time.Duration, error) { return parsePositiveDuration(text) }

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

// confirmBackfill is confirmRetention for a sweep, in which the flags can shorten the life of a key only if it has no
// stored expiry time.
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
	if shortest < 24*time.Hour {
		return confirm(command, fmt.Sprintf("A retention of %v is less than a day: m stands for minutes, and a month is 30d. Is it meant?", shortest))
	}
	sample, err := a.admin.Stats(ctx, store.StatsParams{MaxPages: 256, Retention: a.retention})
	if err != nil {
		return err
	}
	for _, source := range sample.Sources {
		given := a.retentionOf(source.Source)
		if given < source.LongestRetention {
			return confirm(command, fmt.Sprintf("Keys of %q were claimed for %.3g days, and this retention is %.3g days. "+
				"An event takes effect again once its key is deleted. Is it meant?", source.Source, source.LongestRetention.Hours()/24, given.Hours()/24))
		}
	}
	return nil
}

// reportUnusedRetentions names each retention flag that makes no difference to the coming sweep.
func (a *application) reportUnusedRetentions(stderr io.Writer, db *gorm.DB) error {
	if a.config.Retention == unknownRetention {
		return nil
	}
	if err := idempotency.CheckSchema(db.Statement.Context, db); err != nil {
		return err
	}
	given := a.retentions()
	var unused []string
	for _, source := range slices.Sorted(maps.Keys(given)) {
		applies, err := a.admin.RetentionApplies(db.Statement.Context, onlyFor(source, given))
		switch {
		case err != nil:
			return err
		case applies:
		case source == "":
			unused = append(unused, "--retention")
		default:
			unused = append(unused, "--source "+source)
		}
	}
	if len(unused) > 0 {
		fmt.Fprintf(stderr, "In this sweep, no key is affected by %s. A retention may still protect keys that expire later, "+
			"but it never deletes a key before its stored expiry time. "+
			"To change stored expiry times, use \"idempotency retain\".\n", strings.Join(unused, " or "))
	}
	return nil
}

// onlyFor returns a copy of the retentions in which all but that of one source are zero.
func onlyFor(source string, retentions store.Retentions) store.Retentions {
	only := make(store.Retentions)
	for name := range retentions {
		only[name] = 0
	}
	only[source] = retentions[source]
	return only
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
