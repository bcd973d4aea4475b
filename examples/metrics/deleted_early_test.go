package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	day = 24 * time.Hour

	// horizon is that of the source "stripe", in the service and in the recipe.
	horizon = 3 * day
)

// history is the age of a source's oldest key over time. The age is zero if the source has no keys.
type history struct {
	ageAt func(now time.Duration) time.Duration

	// fires and silent are times at which the alert must fire, and must not.
	fires  []time.Duration
	silent []time.Duration
}

// from returns the age of a key that is claimed at the given time.
func from(claimedAt, now time.Duration) time.Duration { return max(now-claimedAt, 0) }

// steadyAge is the age of the oldest key if sweeps delete the keys after 30 days, once an hour.
func steadyAge(now time.Duration) time.Duration { return 30*day + now%time.Hour }

// truncatedAge is the age of the oldest key of a busy source, if the table is emptied after an hour.
func truncatedAge(now time.Duration) time.Duration {
	if now < time.Hour {
		return steadyAge(now)
	}
	return from(time.Hour, now)
}

var histories = map[string]history{
	"a nightly job deletes the keys after a day": {
		ageAt:  func(now time.Duration) time.Duration { return day + now%day },
		silent: []time.Duration{23 * time.Hour}, // Until the job has run once, this is a new source.
		fires:  []time.Duration{day + 10*time.Minute, 2*day - 10*time.Minute, 4*day - 10*time.Minute},
	},
	"a job deletes the keys after a day, every minute": {
		ageAt: func(time.Duration) time.Duration { return day }, // The age never falls.
		fires: []time.Duration{70 * time.Minute, day, 4 * day},
	},
	"TRUNCATE": {
		ageAt:  truncatedAge,
		silent: []time.Duration{50 * time.Minute, 4 * day},
		fires:  []time.Duration{70 * time.Minute, 2 * day},
	},
	"TRUNCATE, and no later event": {
		ageAt: func(now time.Duration) time.Duration {
			if now < time.Hour {
				return steadyAge(now)
			}
			return 0
		},
		silent: []time.Duration{70 * time.Minute, 2 * day}, // The gauge is the same as for a retired source.
	},
	"TRUNCATE, and the next event a day later": {
		ageAt: func(now time.Duration) time.Duration {
			if now < time.Hour {
				return steadyAge(now)
			}
			return from(day, now)
		},
		silent: []time.Duration{23 * time.Hour},
		fires:  []time.Duration{day + 10*time.Minute, 2 * day},
	},
	"a sweep deletes the last key of a retired source": {
		ageAt: func(now time.Duration) time.Duration {
			if now < day {
				return 29*day + now
			}
			return 0
		},
		silent: []time.Duration{day + 10*time.Minute, 2 * day},
	},
	"a new source": {
		ageAt:  func(now time.Duration) time.Duration { return from(5*time.Hour, now) },
		silent: []time.Duration{10 * time.Minute, 4 * time.Hour, 6 * time.Hour, day, 3 * day, 4 * day},
	},
	"normal sweeps": {
		ageAt:  steadyAge,
		silent: []time.Duration{70 * time.Minute, day, 4 * day},
	},
	"normal nightly sweeps": {
		ageAt:  func(now time.Duration) time.Duration { return 30*day + now%day },
		silent: []time.Duration{day + 10*time.Minute, 4 * day},
	},
}

// A deploy replaces the exporting process after 50 minutes, and the new one has slightly older figures.
func TestAlertForKeysThatAreDeletedTooEarly(t *testing.T) {
	t.Parallel()
	const deploy = 50 * time.Minute
	for name, h := range histories {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			lagging := func(now time.Duration) time.Duration { return max(h.ageAt(now)-90*time.Second, 0) }
			input := slices.Concat(keysOf(pod(production, 1), 0, deploy, h.ageAt), keysOf(pod(production, 2), deploy, 4*day, lagging))

			const firing = `count by (source) (ALERTS{alertname="IdempotencyKeysDeletedEarly",alertstate="firing"})`
			var queries []query
			for _, at := range h.fires {
				queries = append(queries, query{Expr: firing, At: at.String(), Want: []sample{{Labels: `{source="stripe"}`, Value: 1}}})
			}
			for _, at := range h.silent {
				queries = append(queries, query{Expr: firing, At: at.String()})
			}
			const everFired = `count_over_time(ALERTS{alertname="IdempotencyKeysDeletedEarly"}[4d])`
			if len(h.fires) == 0 {
				queries = append(queries, query{Expr: everFired, At: (4 * day).String()})
			}
			if output, err := runPromtool(t, "alerts.yml", 5*time.Minute, input, queries); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}

// The alert is one series, which fires at every evaluation from the first time to the last.
func TestAlertForDeletedKeysSurvivesDeploys(t *testing.T) {
	t.Parallel()
	const end = 4 * time.Hour
	nightly := func(now time.Duration) time.Duration { return day + now%day }
	var dailyDeploys []series
	for i := range 4 {
		start := time.Duration(i)*day - 12*time.Hour
		dailyDeploys = append(dailyDeploys, keysOf(pod(production, i), start, start+day, nightly)...)
	}
	tests := map[string]struct {
		input       []series
		first, last time.Duration
	}{
		"TRUNCATE during a rolling deploy": {
			input: slices.Concat(
				keysOf(pod(production, 1), 0, 70*time.Minute, truncatedAge),
				keysOf(pod(production, 2), 65*time.Minute, end, truncatedAge),
			),
			first: 65 * time.Minute,
			last:  end,
		},
		"an empty restore with a redeploy": {
			input: slices.Concat(
				keysOf(pod(production, 1), 0, 30*time.Minute, truncatedAge),
				keysOf(pod(production, 2), 2*time.Hour, end, truncatedAge),
			),
			first: 2 * time.Hour,
			last:  end,
		},
		"a nightly job with daily deploys": {input: dailyDeploys, first: day, last: 3 * day},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			evaluations := query{
				Expr: `count_over_time(ALERTS{alertname="IdempotencyKeysDeletedEarly"}[4d])`,
				At:   test.last.String(),
				Want: []sample{{
					Labels: `{alertname="IdempotencyKeysDeletedEarly",alertstate="firing",severity="critical",source="stripe",` + production + `}`,
					Value:  float64((test.last-test.first)/(5*time.Minute) + 1),
				}},
			}
			if output, err := runPromtool(t, "alerts.yml", 5*time.Minute, test.input, []query{evaluations}); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}

// One database has lost its keys during a deploy. The others are healthy, new and idle, and have the same source.
func TestAlertForDeletedKeysTellsDatabasesApart(t *testing.T) {
	t.Parallel()
	const end = 3 * time.Hour
	tests := map[string]struct {
		labels string // The verb is the database's name.
		rules  string
	}{
		"by namespace":      {labels: `job="shop",namespace=%q`, rules: "alerts.yml"},
		"by job":            {labels: `job=%q`, rules: "alerts.yml"},
		"by database":       {labels: production + `,database=%q`, rules: "alerts.yml"},
		"by an added label": {labels: production + `,tenant=%q`, rules: rulesWith(t, "tenant")},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			of := func(database string) string { return fmt.Sprintf(test.labels, database) }
			input := slices.Concat(
				keysOf(pod(of("emptied"), 1), 0, time.Hour, truncatedAge),
				keysOf(pod(of("emptied"), 2), time.Hour, end, truncatedAge),
				keysOf(pod(of("healthy"), 1), 0, end, steadyAge),
				keysOf(pod(of("new"), 1), 0, end, newAge),
				keysOf(pod(of("idle"), 1), 0, end, func(time.Duration) time.Duration { return 0 }),
				exported(production, 0, end, inspected),
			)
			want := firingAt(end, `alertname="IdempotencyKeysDeletedEarly",source="stripe",`+of("emptied"))
			if output, err := runPromtool(t, test.rules, 5*time.Minute, input, []query{want}); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}

// If only the labels of a process tell two databases apart, they share the alert.
func TestAlertForDeletedKeysIsNotHiddenByAnotherDatabase(t *testing.T) {
	t.Parallel()
	const end = 3 * time.Hour
	empty := func(time.Duration) time.Duration { return 0 }
	fires := firingAt(end, `alertname="IdempotencyKeysDeletedEarly",source="stripe",`+production)
	tests := map[string]struct {
		first, second func(time.Duration) time.Duration
		want          query
	}{
		"emptied and healthy": {first: truncatedAge, second: steadyAge, want: fires},
		"emptied and idle":    {first: truncatedAge, second: empty, want: fires},
		"new and healthy":     {first: newAge, second: steadyAge, want: fires},
		"new and idle":        {first: newAge, second: empty, want: firingAt(end)},
		"idle and healthy":    {first: empty, second: steadyAge, want: firingAt(end)},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			input := slices.Concat(
				keysOf(production+`,instance="1"`, 0, end, test.first),
				keysOf(production+`,instance="2"`, 0, end, test.second),
				exported(production, 0, end, inspected),
			)
			if output, err := runPromtool(t, "alerts.yml", 5*time.Minute, input, []query{test.want}); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
	}
}

// keysOf returns the gauges that a process exports for the source "stripe" from start to end.
func keysOf(labels string, start, end time.Duration, ageAt func(time.Duration) time.Duration) []series {
	constant := func(time.Duration) time.Duration { return horizon }
	return []series{
		sampled(`idempotency_oldest_key_seconds{source="stripe",`+labels+`}`, start, end, ageAt),
		sampled(`idempotency_retry_horizon_seconds{source="stripe",`+labels+`}`, start, end, constant),
	}
}

// sampled returns a series that has a value in seconds for every five minutes from start to end.
func sampled(name string, start, end time.Duration, valueAt func(time.Duration) time.Duration) series {
	var values []string
	for now := time.Duration(0); now <= end; now += 5 * time.Minute {
		if now < start {
			values = append(values, "_")
		} else {
			values = append(values, fmt.Sprint(int64(valueAt(now)/time.Second)))
		}
	}
	return series{Name: name, Values: strings.Join(append(values, "stale"), " ")}
}
