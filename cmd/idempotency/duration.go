package main

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/xhit/go-str2duration/v2"
)

const dayDuration = str2duration.Day

var (
	errMalformedDuration = errors.New("use a number and ms, s, m (minutes), h, d or w, such as 10m, 30d or 1d12h, for at most 292 years")
	errNegativeDuration  = errors.New("the duration must not be negative")
	errZeroDuration      = errors.New("the duration must be greater than zero")
)

// monthsPattern matches minutes that precede days or weeks. "1m15d" probably means a month and a half, and a retention that
// is too short deletes keys.
var monthsPattern = regexp.MustCompile(`m[\d.]+[dw]`)

// parseDuration parses the value of a duration flag: the format of [time.ParseDuration], with days and weeks. A day is 24
// hours. Zero is valid, and negative durations are not.
func parseDuration(text string) (time.Duration, error) {
	duration, err := str2duration.ParseDuration(strings.TrimSpace(text))
	switch {
	case err != nil:
		return 0, fmt.Errorf("%s: %w", strings.TrimPrefix(err.Error(), "time: "), errMalformedDuration)
	case duration < 0:
		return 0, errNegativeDuration
	case monthsPattern.MatchString(text):
		return 0, errors.New("m means minutes, not months: use days, such as 45d")
	}
	return duration, nil
}

// parsePositiveDuration is parseDuration for flags where zero is meaningless, or would select the library's default.
func parsePositiveDuration(text string) (time.Duration, error) {
	duration, err := parseDuration(text)
	if err == nil && duration == 0 {
		return 0, errZeroDuration
	}
	return duration, err
}

// formatDuration returns a short form that parseDuration accepts, such as "30d", "1d12h" or "5m". Messages repeat
// the retentions that users have typed in days, and str2duration.String would print 30d as "4w2d".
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
