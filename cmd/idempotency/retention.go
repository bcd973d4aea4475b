package main

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// forever is the retention where none was given. Keys have their own, but for those of earlier versions, which then
// stay.
const forever = store.UnknownRetention

// addAge gives a command the flag --retention.
func (a *application) addAge(command *cobra.Command, usage string) {
	command.Flags().Func("retention", usage, func(text string) (err error) {
		a.config.Retention, err = parseAge(text)
		return err
	})
}

// addRetention gives a command the flags --retention and --source.
func (a *application) addRetention(command *cobra.Command) {
	a.addAge(command, "Config.Retention: an `AGE` such as 30d or 48h")
	a.config.Sources = make(map[string]idempotency.SourceConfig)
	command.Flags().Func("source", "one of Config.Sources: `NAME=AGE[/HORIZON]` (repeatable)", func(text string) (err error) {
		name, ages, given := strings.Cut(text, "=")
		if !given {
			return fmt.Errorf("want its retention too, such as %s=30d", name)
		}
		age, horizon, redelivers := strings.Cut(ages, "/")
		var source idempotency.SourceConfig
		if source.Retention, err = parseAge(age); err == nil && redelivers {
			source.RetryHorizon, err = parseAge(horizon)
		}
		a.config.Sources[name] = source
		return err
	})
}

// parseAge reads "30d" or "1d12h", or a duration as Go writes it. Zero is refused, since the library would take it for
// its default.
func parseAge(text string) (time.Duration, error) {
	if number, rest, inDays := strings.Cut(text, "d"); inDays {
		if days, err := strconv.Atoi(number); err == nil {
			text = strconv.Itoa(24*days) + "h" + rest
		}
	}
	age, err := time.ParseDuration(text)
	if err != nil || age <= 0 {
		return 0, errors.New("want a number above zero and a unit, such as 30d or 48h")
	}
	return age, nil
}

// confirmRetention asks before keys are deleted early: after a retention that was mistyped, or forgotten for one of the
// sources. It is for all keys, or only for those that have no end yet.
func (a *application) confirmRetention(command *cobra.Command, db *gorm.DB, all bool) error {
	shortest := a.retentions().Shortest()
	if shortest == forever {
		return nil
	}
	ctx := command.Context()
	if err := idempotency.CheckSchema(ctx, db); err != nil {
		return err
	}
	if !all {
		if endless, err := a.admin.HasKeysWithoutExpiry(ctx); err != nil || !endless {
			return err
		}
	}
	if shortest < 24*time.Hour {
		return confirm(command, fmt.Sprintf("A retention of %v is less than a day: m stands for minutes, and a month is 30d. Is it meant?", shortest))
	}
	sample, err := a.admin.Stats(ctx, store.StatsParams{MaxPages: 256, Retention: a.retention})
	if errors.Is(err, store.ErrCannotSample) {
		return nil
	}
	if err != nil {
		return err
	}
	for _, of := range sample.Sources {
		if given := cmp.Or(a.config.Sources[of.Source].Retention, a.config.Retention); given < of.LongestRetention {
			return confirm(command, fmt.Sprintf("Keys of %q were claimed for %.3g days, and this retention is %.3g days. "+
				"An event takes effect again once its key is deleted. Is it meant?", of.Source, of.LongestRetention.Hours()/24, given.Hours()/24))
		}
	}
	return nil
}

// reportUnusedRetentions names each retention flag that makes no difference to the coming sweep.
func (a *application) reportUnusedRetentions(messages io.Writer, db *gorm.DB) error {
	if a.config.Retention == forever {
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
		fmt.Fprintf(messages, "In this sweep, no key is affected by %s. A retention may still protect keys that expire later, "+
			"but it never deletes a key before its stored expiry time. "+
			"To change stored expiry times on PostgreSQL, use \"idempotency retain\".\n", strings.Join(unused, " or "))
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

// retentions are what the flags say.
func (a *application) retentions() store.Retentions {
	retentions := store.Retentions{"": a.config.Retention}
	for name, source := range a.config.Sources {
		retentions[name] = source.Retention
	}
	return retentions
}
