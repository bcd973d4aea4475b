package main

import (
	"strings"
	"testing"
	"time"
)

func TestParsePeriod(t *testing.T) {
	t.Parallel()
	midnight := time.Date(2026, time.December, 24, 0, 0, 0, 0, time.UTC)
	nine := midnight.Add(9 * time.Hour)
	now := nine.In(time.FixedZone("west", -10*3600)) // The local date is still December 23.
	for want, texts := range map[period][]string{
		periodOf(midnight, day):           {"2026-12-24", " 2026/12/24\n", "Today"},
		periodOf(midnight.Add(-day), day): {"yesterday"},
		periodOf(nine, time.Minute):       {"2026-12-24 09:00", "2026-12-24T9:00Z", "2026-12-24 14:30 +05:30"},
		periodOf(nine, time.Second): {
			formatTime(nine), "2026-12-24t09:00:00z", "2026-12-24 09:00:00 UTC", "2026/12/24 09:00:00", "1798102800",
			"2026-12-24T10:00:00+01:00", "2026-12-24 10:00:00+01", "2026-12-24 10:00:00 +0100 CET", "2026-12-24T05:30:00-03:30",
		},
		periodOf(nine.Add(time.Microsecond), time.Microsecond): {"2026-12-24T09:00:00.000001999Z"},
		periodOf(nine, 0):                    {"now"},
		periodOf(nine.Add(-36*time.Hour), 0): {"36h", "1.5d", "1d12h", "36 hours ago", "36 Hours Ago"},
		periodOf(nine.Add(-14*day), 0):       {"2w"},
	} {
		for _, text := range texts {
			got, err := parsePeriod(text, now)
			if err != nil || !got.start.Equal(want.start) || !got.end.Equal(want.end) {
				t.Errorf("%q: got %v to %v (%v), want %v to %v", text, got.start, got.end, err, want.start, want.end)
			}
		}
	}

	for text, want := range map[string]string{
		"12/11/2026":           "day and month is ambiguous",
		"24.12.2026 10:00":     "write the date as YYYY-MM-DD",
		"10:00":                "has no date: write it as 2026-12-24T10:00",
		"2026-02-30":           "no such date",
		"2026-12-24 25:00":     "no such date",
		"2026-12-24 10:00 CST": `time zone "CST"`,
		"2026-12-24 10:00 pm":  "24-hour clock",
		"0001-01-01":           "out of range",
		"30":                   "has no unit",
		"0h":                   "greater than zero",
		"-1h":                  "negative",
		"20261224":             "a date (2026-12-24)",
		"Dec 24":               "a date (2026-12-24)",
		"":                     "a date (2026-12-24)",
	} {
		if _, err := parsePeriod(text, now); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got the error %v, want %q", text, err, want)
		}
	}
}
