package main

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/big"
	"regexp"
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

// confirmRetention asks for confirmation if retain would expire a source's keys suspiciously early.
func (a *application) confirmRetention(command *cobra.Command, db *gorm.DB, source string) error {
	ctx := command.Context()
	if err := checkTable(ctx, db); err != nil {
		return err
	}
	longest, err := a.admin.LongestRetention(ctx, source)
	if err != nil {
		return err
	}
	consequence := fmt.Sprintf("The next sweep can delete the source's keys that are older than %s.", formatDuration(a.retentionOf(source)))
	return a.confirmIfShort(command, map[string]time.Duration{source: longest}, consequence)
}

// confirmBackfill is confirmRetention for a sweep. It asks only if there are keys without a stored expiry time, because
// the flags cannot make other keys expire earlier. It reads only a sample of the table, because a job repeats it.
func (a *application) confirmBackfill(command *cobra.Command, db *gorm.DB) error {
	if a.retentions().Shortest() == unknownRetention {
		return nil
	}
	ctx := command.Context()
	if err := checkTable(ctx, db); err != nil {
		return err
	}
	needsBackfill, err := a.admin.HasKeysWithoutExpiry(ctx)
	if err != nil {
		return err
	}
	if !needsBackfill {
		return nil
	}
	sample, err := a.admin.Stats(ctx, store.StatsParams{MaxPages: 256, Retention: a.retention})
	if err != nil {
		return err
	}
	longest := make(map[string]time.Duration)
	for _, source := range sample.Sources {
		longest[source.Source] = source.LongestRetention
	}
	const consequence = "The sweep deletes the keys that have no expiry time, and the records of failed events, at the age that you specified."
	return a.confirmIfShort(command, longest, consequence)
}

// confirmIfShort asks for confirmation if a retention is under a day, or shorter than the longest one of a source's
// existing keys. Either suggests a typo or a missing --source.
func (a *application) confirmIfShort(command *cobra.Command, longest map[string]time.Duration, consequence string) error {
	var reasons []string
	if shortest := a.retentions().Shortest(); shortest < dayDuration {
		const reason = "A retention of %s is less than a day (m means minutes; a month is 30d)."
		reasons = append(reasons, fmt.Sprintf(reason, formatDuration(shortest)))
	}
	for _, source := range slices.Sorted(maps.Keys(longest)) {
		if given := a.retentionOf(source); given < longest[source] {
			const reason = "Source %q has keys with a retention of %s, but you specified %s."
			stored := longest[source].Round(time.Second)
			reasons = append(reasons, fmt.Sprintf(reason, source, formatDuration(stored), formatDuration(given)))
		}
	}
	if len(reasons) == 0 {
		return nil
	}
	const question = "%s %s A duplicate that arrives after its key is deleted is reprocessed. Continue?"
	return confirm(command, fmt.Sprintf(question, strings.Join(reasons, " "), consequence))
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

const (
	dayDuration  = 24 * time.Hour
	weekDuration = 7 * dayDuration
)

// durationTerm matches the first number of a duration, its unit if it has one, and the separator before the next
// number.
var durationTerm = regexp.MustCompile(`^(\d+\.?\d*|\.\d+)\s*(?:(\pL+)(?:\s*,)?\s*)?`)

var (
	errMalformedDuration = errors.New("expected a number and a unit, such as 10m, 48h, 30d or 1d12h")
	errNegativeDuration  = errors.New("the duration must not be negative")
	errZeroDuration      = errors.New("the duration must be greater than zero")
	errDurationOverflow  = errors.New("the duration is too long: the maximum is about 292 years")
)

// parseDuration parses the value of a duration flag. It accepts the format of [time.ParseDuration], and also days,
// weeks, spaces and unit names: "1d12h", "1.5w", "30 days". A day is 24 hours. Zero is valid, and negative durations
// are not.
func parseDuration(text string) (time.Duration, error) {
	rest, isNegative := strings.CutPrefix(strings.TrimSpace(text), "-")
	if !isNegative {
		rest = strings.TrimPrefix(rest, "+")
	}
	if rest == "0" {
		return 0, nil
	}
	nanoseconds, err := sumDurationTerms(rest)
	switch {
	case err != nil:
		return 0, err
	case isNegative && nanoseconds.Sign() != 0:
		return 0, errNegativeDuration
	case !nanoseconds.IsInt64():
		return 0, errDurationOverflow
	}
	return time.Duration(nanoseconds.Int64()), nil
}

// parsePositiveDuration is parseDuration for flags where zero is meaningless, or would select the library's default.
func parsePositiveDuration(text string) (time.Duration, error) {
	duration, err := parseDuration(text)
	if err == nil && duration == 0 {
		return 0, errZeroDuration
	}
	return duration, err
}

// sumDurationTerms returns the nanoseconds in a sequence of numbers with units. It uses exact arithmetic, so the sum
// cannot overflow.
func sumDurationTerms(text string) (*big.Int, error) {
	sum := new(big.Rat)
	previousUnit := ""
	for {
		match := durationTerm.FindStringSubmatch(text)
		if match == nil {
			return nil, errMalformedDuration
		}
		number := match[1]
		unitName := match[2]
		text = text[len(match[0]):]
		if unitName == "" && text == "" {
			return nil, fmt.Errorf("%[1]s has no unit: use %[1]sd for days, %[1]sh for hours, %[1]sm for minutes or %[1]ss for seconds", number)
		}
		count, isNumber := new(big.Rat).SetString(number)
		if !isNumber || unitName == "" {
			return nil, errMalformedDuration
		}
		unit, err := parseDurationUnit(unitName)
		if err != nil {
			return nil, err
		}
		if previousUnit == "m" && unit >= dayDuration { // "1m15d" probably means a month and a half.
			return nil, errors.New("m means minutes, not months: use days, such as 45d")
		}
		previousUnit = unitName
		sum.Add(sum, count.Mul(count, big.NewRat(int64(unit), 1)))
		if text == "" {
			return new(big.Int).Quo(sum.Num(), sum.Denom()), nil
		}
	}
}

// parseDurationUnit ignores case, except for "M", which means months in some tools and minutes in others.
func parseDurationUnit(name string) (time.Duration, error) {
	if name == "M" {
		return 0, errors.New(`the unit "M" is ambiguous: use m for minutes, or 30d for a month`)
	}
	switch strings.ToLower(name) {
	case "ns":
		return time.Nanosecond, nil
	case "us", "µs", "μs": // These are the micro sign and the Greek letter mu.
		return time.Microsecond, nil
	case "ms", "millisecond", "milliseconds":
		return time.Millisecond, nil
	case "s", "sec", "secs", "second", "seconds":
		return time.Second, nil
	case "m", "min", "mins", "minute", "minutes":
		return time.Minute, nil
	case "h", "hr", "hrs", "hour", "hours":
		return time.Hour, nil
	case "d", "day", "days":
		return dayDuration, nil
	case "w", "wk", "wks", "week", "weeks":
		return weekDuration, nil
	case "mo", "mos", "mon", "mons", "month", "months", "y", "yr", "yrs", "year", "years":
		return 0, errors.New("months and years have no fixed length: use days, such as 30d or 365d")
	}
	return 0, fmt.Errorf("unknown unit %q: use ms, s, m, h, d or w", name)
}

// formatDuration returns a short form that parseDuration accepts, such as "30d", "1d12h" or "5m".
func formatDuration(duration time.Duration) string {
	days := ""
	if duration >= dayDuration {
		days = fmt.Sprintf("%dd", duration/dayDuration)
		duration %= dayDuration
		if duration == 0 {
			return days
		}
	}
	return days + strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(duration.String())
}

// durationValue is a pflag.Value that parses with parseDuration:
//
//	flags.Var(newDurationValue(&pause, time.Second), "pause", "time between batches")
type durationValue time.Duration

// newDurationValue sets *target to its default and returns a flag value that stores into it.
func newDurationValue(target *time.Duration, defaultValue time.Duration) *durationValue {
	*target = defaultValue
	return (*durationValue)(target)
}

func (v *durationValue) Set(text string) error {
	duration, err := parseDuration(text)
	if err != nil {
		return err
	}
	*v = durationValue(duration)
	return nil
}

// String returns "0" for zero, so that pflag omits that default from the help.
func (v *durationValue) String() string {
	if *v == 0 {
		return "0"
	}
	return formatDuration(time.Duration(*v))
}

func (*durationValue) Type() string { return "duration" }
