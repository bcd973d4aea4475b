package main

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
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

func TestListByTime(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		midnight := time.Date(2026, time.January, 2, 0, 0, 0, 0, time.UTC)
		for id, at := range map[string]time.Time{
			"evt_before": midnight.Add(-time.Microsecond),
			"evt_first":  midnight,
			"evt_middle": longAgo.Add(time.Second / 2),
			"evt_last":   midnight.Add(day - time.Microsecond),
			"evt_after":  midnight.Add(day),
		} {
			testsql.Exec(t, dsn, testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: id, ClaimedAt: at}))
			testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "failed", EventID: id, Last: at, Reason: "failed"}))
		}
		printed := formatTime(longAgo)
		for _, command := range [][]string{{"list"}, {"list", "evt_"}, {"list", "vt_"}, {"list", "--source=shop"}, {"list", "--failed"}} {
			args := func(flags ...string) []string { return slices.Concat(command, flags) }
			runLookups(t, dsn, []lookupCase{
				{args: args("--since", "2026-01-02", "--until", "2026-01-02", "-n", "3"),
					want: words("evt_last", "evt_middle", "evt_first"), unwanted: words("evt_before", "evt_after", "More events")},
				{args: args("--since", "2026-01-02", "--until", "2026-01-02", "-n", "2"),
					want: words("evt_last", "evt_middle", "More events match"), unwanted: words("evt_first")},
				{args: args("--since", printed, "--until", printed), want: words("evt_middle"), unwanted: words("evt_first", "evt_last")},
				{args: args("--since", "2026-01-03T01:00:00+01:00", "--until", "8999-01-01"),
					want: words("evt_after"), unwanted: words("evt_last")},
			})
		}
		runLookups(t, dsn, []lookupCase{
			{args: words("list", "--source=shop", "--until", "2026-01-01"), want: words("evt_before"), unwanted: words("evt_first")},
			{args: words("list", "--since", "1h", "--until", "2h"), status: 1, want: words("must be later than --since")},
			{args: words("list", "--since", "2026-01-03", "--until", "2026-01-02"), status: 1, want: words("must be later than --since")},
			{args: words("list", "--since", "2026-01-02", "03:04:05Z"), status: 1, want: words("quote a timestamp")},
			{args: words("list", "--since", "12/11/2026"), status: 1, want: words("--since", "ambiguous")},
			{args: words("list", "--since", "8999-01-01"), want: words("is in the future")},
		})
	})
}
