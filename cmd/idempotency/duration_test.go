package main

import (
	"math"
	"strings"
	"testing"
	"time"
)

func TestParseDuration(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]time.Duration{
		"1d":       24 * time.Hour,
		"+1d":      24 * time.Hour,
		"2w":       336 * time.Hour,
		"1.5d":     36 * time.Hour,
		"0.1d":     144 * time.Minute,
		"1d12h":    36 * time.Hour,
		"1w2d3h4m": 219*time.Hour + 4*time.Minute,
		" 30d\n":   720 * time.Hour,
		"0d":       0,
	} {
		if got, err := parseDuration(text); got != want || err != nil {
			t.Errorf("parseDuration(%q) = %v, %v; want %v", text, got, err, want)
		}
	}
}

func TestParseDurationNamesTheCause(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"":                         "use a number and",
		"d":                        "use a number and",
		"1,5d":                     `unknown unit ","`,
		"30":                       "missing unit",
		"1d12":                     "missing unit",
		"30 days":                  `unknown unit " days"`,
		"3M":                       `unknown unit "M"`,
		"1m15d":                    "not months",
		"2m1.5w":                   "not months",
		"1y":                       `unknown unit "y"`,
		"-1d":                      "negative",
		"106752d":                  "invalid duration",
		"106751d24h":               "invalid duration",
		"768614336404564651d":      "invalid duration", // In hours, this wraps around to 8.
		"2562047h47m16.854775808s": "invalid duration",
	} {
		if got, err := parseDuration(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("parseDuration(%q) = %v, %v; want an error with %q", text, got, err, want)
		}
	}
	if got, err := parsePositiveDuration("0d"); err == nil {
		t.Errorf("parsePositiveDuration(0d) = %v, want an error", got)
	}
}

func TestParseDurationAcceptsGoDurations(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"0", "+0", "-0", "-0s", "0s", "1ns", "1.9ns", "2us", "3µs", "4μs", "500ms", ".5h", "1.h", "010m", "1h1h", "1s1h", "+10m",
		time.Duration(math.MaxInt64).String(),
	} {
		want, err := time.ParseDuration(text)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := parseDuration(text); got != want || err != nil {
			t.Errorf("parseDuration(%q) = %v, %v; want %v", text, got, err, want)
		}
	}
}

func TestFormatDurationRoundTrips(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"0s", "200ms", "30s", "10m", "1m30s", "1h", "1h10m", "1h0m5s", "30d", "1d12h", "1d1s"} {
		duration, err := parseDuration(text)
		if got := formatDuration(duration); got != text || err != nil {
			t.Errorf("formatDuration(parseDuration(%q)) = %q, %v", text, got, err)
		}
	}
}
