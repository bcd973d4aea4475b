package sqlbase

import (
	"database/sql"
	"encoding/hex"
	"strings"
	"time"
)

// The range of times that both databases compare correctly.
var (
	earliestTime = time.Date(1000, time.January, 1, 0, 0, 0, 0, time.UTC)
	latestTime   = time.Date(9999, time.December, 31, 0, 0, 0, 0, time.UTC)
)

// formatTime returns the argument for a time. It is text, because a driver would convert a time.Time to its own
// configured time zone and format.
func formatTime(at time.Time) string {
	switch {
	case at.Before(earliestTime):
		at = earliestTime
	case at.After(latestTime):
		at = latestTime
	}
	return at.UTC().Format(TimeLayout)
}

// selectTime returns the expression that a storedTime scans. It is hex-encoded, because some SQLite drivers reformat
// text that looks like a time.
func selectTime(expression string) string { return "HEX(CAST(" + expression + " AS CHAR))" }

// storedTime is the exact text of a time, so that it equals its column when it is sent back. NULL is the empty string.
type storedTime string

// Scan implements sql.Scanner.
func (s *storedTime) Scan(column any) error {
	var encoded sql.NullString
	if err := encoded.Scan(column); err != nil {
		return err
	}
	decoded, err := hex.DecodeString(encoded.String)
	*s = storedTime(decoded)
	return err
}

// storedTimeLayouts lists the library's layout first, then those that SQLite drivers use when other code writes a time.
var storedTimeLayouts = []string{time.DateTime, time.DateTime + "Z07:00", time.RFC3339, time.DateTime + " -0700 MST"}

// time returns the zero time for NULL and for an invalid value. One bad row must not make a whole listing fail.
func (s *storedTime) time() time.Time {
	text, _, _ := strings.Cut(string(*s), " m=") // time.Time.String appends the monotonic clock.
	for _, layout := range storedTimeLayouts {
		if parsed, err := time.Parse(layout, text); err == nil {
			return parsed.UTC()
		}
	}
	return time.Time{}
}

// now returns the time on the database's clock.
func (r Reader) now() (time.Time, error) {
	var now storedTime
	err := r.Scan(Query{Operation: "read the time", SQL: "SELECT " + selectTime(r.Clock(0))}, &now)
	return now.time(), err
}

// lastHours returns the start of each of the last 24 hours in order, including the current one.
func lastHours(now time.Time) []time.Time {
	hours := make([]time.Time, 24)
	for i := range hours {
		hours[i] = now.Truncate(time.Hour).Add(time.Duration(i+1-len(hours)) * time.Hour)
	}
	return hours
}

// claimedBetween includes from, but not to.
func claimedBetween(from, to time.Time) Condition {
	return holds("claimed_at >=", formatTime(from)).and(holds("claimed_at <", formatTime(to)))
}
