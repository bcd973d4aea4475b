package main

import (
	"fmt"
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
		ageAt: func(now time.Duration) time.Duration {
			if now < time.Hour {
				return steadyAge(now)
			}
			return from(time.Hour, now)
		},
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
		fires: []time.Duration{70 * time.Minute, 2 * day},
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
			constant := func(time.Duration) time.Duration { return horizon }
			input := []series{
				sampled(`idempotency_oldest_key_seconds{source="stripe",pod="a"}`, 0, deploy, h.ageAt),
				sampled(`idempotency_retry_horizon_seconds{source="stripe",pod="a"}`, 0, deploy, constant),
				sampled(`idempotency_oldest_key_seconds{source="stripe",pod="b"}`, deploy, 4*day, lagging),
				sampled(`idempotency_retry_horizon_seconds{source="stripe",pod="b"}`, deploy, 4*day, constant),
			}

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
			if output, err := runPromtool(t, 5*time.Minute, input, queries); err != nil {
				t.Errorf("%v\n%s", err, output)
			}
		})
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
