package main

import (
	"math"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestParseDuration(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]time.Duration{
		"1d":              24 * time.Hour,
		"+1d":             24 * time.Hour,
		"2w":              336 * time.Hour,
		"1.5d":            36 * time.Hour,
		"0.1d":            144 * time.Minute,
		"1d12h":           36 * time.Hour,
		"1w2d3h4m":        219*time.Hour + 4*time.Minute,
		"30D":             720 * time.Hour,
		" 30 days\n":      720 * time.Hour,
		"1 Day, 12 hours": 36 * time.Hour,
		"90 min":          90 * time.Minute,
		"0d":              0,
	} {
		if got, err := parseDuration(text); got != want || err != nil {
			t.Errorf("parseDuration(%q) = %v, %v; want %v", text, got, err, want)
		}
	}
}

func TestParseDurationNamesTheCause(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"":                         "expected a number and a unit",
		"d":                        "expected a number and a unit",
		"1,5d":                     "expected a number and a unit",
		"1.2.3d":                   "expected a number and a unit",
		"1 000h":                   "expected a number and a unit",
		"1d-1h":                    "expected a number and a unit",
		"2026-12-24":               "expected a number and a unit",
		"30":                       "30 has no unit",
		"1d12":                     "12 has no unit",
		"3M":                       "ambiguous",
		"1m15d":                    "not months",
		"3mo":                      "months and years",
		"1 year":                   "months and years",
		"2 fortnights":             `unknown unit "fortnights"`,
		"-1d":                      "negative",
		"106752d":                  "too long",
		"106751d24h":               "too long",
		"768614336404564651d":      "too long", // In hours, this wraps around to 8.
		"2562047h47m16.854775808s": "too long",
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

func TestDocumentedCheckFindsKeysThatAreDeletedEarly(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../docs/operations.md")
	if err != nil {
		t.Fatal(err)
	}
	check := regexp.MustCompile(`(?m)^idempotency (doctor .* --strict)$`).FindStringSubmatch(string(manual))
	if check == nil {
		t.Fatal("docs/operations.md does not have the check")
	}
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		for _, stage := range []struct {
			name   string
			change string
			passes bool
		}{
			{"only recent keys", durableCommits(t) + strings.ReplaceAll(expiringKeys(t, "stripe", 1, 30), "evt_", "new_"), false},
			{"keys of another source", expiringKeys(t, "shop", 3, 30), false},
			{"keys from before the retry period", strings.ReplaceAll(expiringKeys(t, "stripe", 3, 30), "evt_", "old_"), true},
			{"those keys are deleted", "DELETE FROM idempotency_keys WHERE event_id LIKE 'old%'", false},
			{"statistics are updated", perDatabase(t, "ANALYZE", "ANALYZE TABLE", "ANALYZE") + " idempotency_keys", false},
			{"the command fails", "DROP TABLE idempotency_keys", false},
		} {
			testsql.Exec(t, dsn, stage.change)
			var out strings.Builder
			status := run(t.Context(), append(strings.Fields(check[1]), "--dsn", dsn), &out, &out)
			if passes := status == 0; passes != stage.passes {
				t.Errorf("%s: the check passes: %t, want %t:\n%s", stage.name, passes, stage.passes, &out)
			}
		}
	})
}

func TestDocumentedCommandShowsWhyASourceHasNoOldKey(t *testing.T) {
	t.Parallel()
	command := regexp.MustCompile("1\\. Run `idempotency (.*?)`").FindStringSubmatch(procedure(t, "deleted-early"))
	if command == nil {
		t.Fatal("the procedure does not begin with a command")
	}
	testdb.Each(t, func(t *testing.T) {
		recent := longAgo.Add(20 * day)
		runSteps(t, testdb.Of(t).DSN(t), []step{
			{keysAround(t, "Stripe", longAgo, 30*day), command[1], 0, `OLDEST|2026-01-02|"Stripe"`},
			{"DELETE FROM idempotency_keys;" + keysAround(t, "stripe", recent, 30*day), command[1], 0, `2026-01-22|"stripe"`},
		})
	})
}
