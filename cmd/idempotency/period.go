package main

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// period is the span of time that a value of --since or --until names. A date names a whole day, and a timestamp a
// whole minute or second, so that a time printed by the CLI includes its event.
type period struct {
	start time.Time
	end   time.Time // exclusive
}

func periodOf(start time.Time, length time.Duration) period {
	return period{start: start, end: start.Add(length)}
}

// clockPattern has groups for the hours and minutes, the seconds and the fraction of a second.
const clockPattern = `(\d{1,2}:\d\d)(:\d\d([.,]\d+)?)?`

var (
	// timestampPattern has a group for the date, the groups of clockPattern, and one for the time zone.
	timestampPattern = regexp.MustCompile(`^(\d{4}[-/]\d\d?[-/]\d\d?)(?:(?:T|\s+)` + clockPattern + `\s*(.*))?$`)

	// offsetPattern also matches the output of psql and of time.Time.String.
	offsetPattern = regexp.MustCompile(`^(?:UTC|GMT)?([+-])([01]?\d|2[0-3])(?::?([0-5]\d))?(?: [A-Z]+)?$`)

	bareClockPattern     = regexp.MustCompile(`^` + clockPattern + `\s*(?:Z|UTC|[+-][\d:]+)?$`)
	ambiguousDatePattern = regexp.MustCompile(`^\d\d?[-/.]\d\d?[-/.]\d{2,4}\b`)
	unixSecondsPattern   = regexp.MustCompile(`^\d{10}$`)

	agoSuffix = regexp.MustCompile(`(?i)\s+ago$`)

	// agePattern matches what can only be meant as a duration.
	agePattern = regexp.MustCompile(`^[+-]?(?:\d{1,3}|[\d.]+\s*\pL[\pL\d\s.,]*)$`)
)

var errMalformedTime = errors.New("expected a duration (2h, 7d), a date (2026-12-24) or a timestamp (2026-12-24T10:00:00Z)")

// parsePeriod parses a date, a timestamp, or a duration before now. Times without a zone are in UTC.
func parsePeriod(text string, now time.Time) (period, error) {
	text = strings.TrimSpace(text)
	today := now.UTC().Truncate(dayDuration)
	switch strings.ToLower(text) {
	case "now":
		return periodOf(now, 0), nil
	case "today":
		return periodOf(today, dayDuration), nil
	case "yesterday":
		return periodOf(today.Add(-dayDuration), dayDuration), nil
	}
	if match := timestampPattern.FindStringSubmatch(strings.ToUpper(text)); match != nil {
		return parseTimestamp(match)
	}

	switch {
	case unixSecondsPattern.MatchString(text):
		seconds, err := strconv.ParseInt(text, 10, 64)
		return periodOf(time.Unix(seconds, 0), time.Second), err
	case ambiguousDatePattern.MatchString(text):
		return period{}, errors.New("the order of day and month is ambiguous: write the date as YYYY-MM-DD")
	case bareClockPattern.MatchString(text):
		return period{}, fmt.Errorf("the time has no date: write it as %sT%s", today.Format(time.DateOnly), text)
	case !agePattern.MatchString(text):
		return period{}, errMalformedTime
	}
	age, err := parsePositiveDuration(agoSuffix.ReplaceAllString(text, ""))
	return periodOf(now.Add(-age), 0), err
}

// parseTimestamp converts the groups of timestampPattern.
func parseTimestamp(match []string) (period, error) {
	date := strings.ReplaceAll(match[1], "/", "-")
	clock := match[2]
	seconds := match[3]
	fraction := match[4]
	zone, err := parseZone(match[5])
	if err != nil {
		return period{}, err
	}

	layout := "2006-1-2 15:04:05"
	length := time.Second
	switch {
	case clock == "":
		layout = "2006-1-2"
		length = dayDuration
	case seconds == "":
		layout = "2006-1-2 15:04"
		length = time.Minute
	case fraction != "":
		length = time.Microsecond // This is the precision of stored times.
	}
	start, err := time.ParseInLocation(layout, strings.TrimSpace(date+" "+clock+seconds), zone)
	switch {
	case err != nil:
		return period{}, errors.New("no such date or time: the format is YYYY-MM-DD HH:MM:SS")
	case start.Year() < 1970 || start.Year() > 9000:
		return period{}, fmt.Errorf("the year %d is out of range", start.Year())
	}
	return periodOf(start.Truncate(time.Microsecond), length), nil
}

// parseZone rejects abbreviations other than UTC and GMT, because many of them name several time zones.
func parseZone(text string) (*time.Location, error) {
	switch text {
	case "", "Z", "UTC", "GMT":
		return time.UTC, nil
	case "AM", "PM":
		return nil, errors.New("AM and PM are not supported: use the 24-hour clock")
	}
	match := offsetPattern.FindStringSubmatch(text)
	if match == nil {
		return nil, fmt.Errorf("unknown or ambiguous time zone %q: use Z, or an offset such as +01:00", text)
	}
	offset, err := time.ParseDuration(match[1] + match[2] + "h0" + match[3] + "m")
	return time.FixedZone(text, int(offset.Seconds())), err
}
