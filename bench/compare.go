package main

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

// minRounds is the minimum number of rounds for a median.
const minRounds = 3

// variant is one of the implementations being compared. A call runs one round and returns the measurement.
type variant func() (float64, error)

// compare interleaves the variants round by round, so that noise affects all of them equally. It returns the
// measurements of each variant.
func (s size) compare(variants ...variant) ([][]float64, error) {
	values := make([][]float64, len(variants))
	began := time.Now()
	for round := 0; round <= s.rounds; round++ {
		if round > minRounds && time.Since(began) >= s.limit {
			break
		}
		for i := range variants {
			at := (i + round) % len(variants)
			value, err := variants[at]()
			if err != nil {
				return nil, err
			}
			if round > 0 { // The first round warms up connections, statements and pages.
				values[at] = append(values[at], value)
			}
		}
	}
	return values, nil
}

// meanLatency delivers events with concurrent workers, and returns the mean time per delivery in milliseconds. A median
// would hide the few deliveries that stall on a busy machine.
func meanLatency(workers int, events []string, deliver deliverFunc) (float64, error) {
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

// spread is the median of a set of measurements, with the lower and upper quartiles.
type spread struct{ Median, Low, High float64 }

func spreadOf(values []float64) spread {
	return spread{Median: quantile(values, 0.5), Low: quantile(values, 0.25), High: quantile(values, 0.75)}
}

// ratio divides measurements of the same round, so that noise in that round affects both.
func ratio(of, to []float64) spread {
	divided := make([]float64, len(of))
	for i := range of {
		divided[i] = of[i] / to[i]
	}
	return spreadOf(divided)
}

// difference subtracts measurements of the same round.
func difference(of, from []float64) spread {
	more := make([]float64, len(of))
	for i := range of {
		more[i] = of[i] - from[i]
	}
	return spreadOf(more)
}

// notApplicable fills a cell that has no measurement.
var notApplicable = exactly(math.NaN())

// exactly returns the spread of a single measurement.
func exactly(value float64) spread { return spread{Median: value, Low: value, High: value} }

// quantile interpolates linearly between the two nearest values.
func quantile(values []float64, q float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	below, part := math.Modf(q * float64(len(sorted)-1))
	above := min(int(below)+1, len(sorted)-1)
	return sorted[int(below)] + part*(sorted[above]-sorted[int(below)])
}
