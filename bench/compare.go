package main

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// leastRounds is what a median takes.
const leastRounds = 3

// way is one of several ways to do the same. A call does it for a round, and returns what it took.
type way func() (float64, error)

// compare lets the ways take turns, round by round, so that a noisy machine hurts all alike. It returns each way's
// values.
func (s size) compare(ways ...way) ([][]float64, error) {
	values := make([][]float64, len(ways))
	began := time.Now()
	for round := 0; round <= s.rounds && (round <= leastRounds || time.Since(began) < s.limit); round++ {
		for i := range ways {
			at := (i + round) % len(ways)
			value, err := ways[at]()
			if err != nil {
				return nil, err
			}
			if round > 0 { // the first one warms up connections, statements and pages
				values[at] = append(values[at], value)
			}
		}
	}
	return values, nil
}

// each delivers events, as many at a time as there are workers, and returns what one took on average, in milliseconds.
// The average counts what the median would hide: on a busy machine a few wait while the others pass them.
func each(workers int, events []string, deliver deliver) (float64, error) {
	var next atomic.Int64
	var working errgroup.Group
	began := time.Now()
	for range workers {
		working.Go(func() error {
			for {
				i := int(next.Add(1)) - 1
				if i >= len(events) {
					return nil
				}
				if err := deliver(events[i]); err != nil {
					return err
				}
			}
		})
	}
	err := working.Wait()
	return milliseconds(began) * float64(workers) / float64(len(events)), err
}

func milliseconds(since time.Time) float64 { return time.Since(since).Seconds() * 1000 }

// spread is the middle of a comparison's values, and the quartiles around it.
type spread struct{ Median, Low, High float64 }

func spreadOf(values []float64) spread {
	return spread{quantile(values, 0.5), quantile(values, 0.25), quantile(values, 0.75)}
}

// quotient divides the values of the same round: what disturbed the machine then disturbed both.
func quotient(of, to []float64) spread {
	divided := make([]float64, len(of))
	for i := range of {
		divided[i] = of[i] / to[i]
	}
	return spreadOf(divided)
}

// difference subtracts the values of the same round.
func difference(of, from []float64) spread {
	more := make([]float64, len(of))
	for i := range of {
		more[i] = of[i] - from[i]
	}
	return spreadOf(more)
}

// exactly is what was counted once.
func exactly(value float64) spread { return spread{value, value, value} }

// quantile interpolates between the two values that are nearest.
func quantile(values []float64, q float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	below, part := math.Modf(q * float64(len(sorted)-1))
	above := min(int(below)+1, len(sorted)-1)
	return sorted[int(below)] + part*(sorted[above]-sorted[int(below)])
}
