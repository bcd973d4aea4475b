package main

import (
	"math"
	"slices"
)

// roundTrips counts the round trips of each approach at the proxy.
func (b *bench) roundTrips() (*table, error) {
	t := &table{Title: "Round trips", Columns: []string{
		"with a response", "without a response", "batch", "duplicate, same process", "duplicate, other process",
	}}
	return t, b.forEachFixture([]condition{network}, func(s *fixture) error {
		counter := &tripCounter{fixture: s, batchEvents: b.batchEvents}
		t.add(s.product.name+", bare", append(counter.newEvents(s.bare), notApplicable, notApplicable)...)
		t.add(s.product.name+", hand-written", counter.all(s.handWritten)...)
		for _, l := range s.libraries {
			t.add(l.name+", library", counter.all(l)...)
		}
		return counter.err
	})
}

// tripCounter counts round trips. It stops counting after the first error.
type tripCounter struct {
	fixture     *fixture
	batchEvents int
	err         error
}

func (c *tripCounter) all(a approach) []spread {
	return slices.Concat(c.newEvents(a), []spread{c.duplicate(a, a), c.duplicate(c.fixture.handWritten, a)})
}

func (c *tripCounter) newEvents(a approach) []spread {
	return []spread{
		c.fewest(func() int64 { return c.count(func() error { return a.withResponse(c.fixture.newEvents(1)[0]) }) }),
		c.fewest(func() int64 { return c.count(func() error { return a.withoutResponse(c.fixture.newEvents(1)[0]) }) }),
		c.fewest(func() int64 { return c.count(func() error { return a.batch(c.fixture.newBatch(c.batchEvents)) }) }),
	}
}

func (c *tripCounter) duplicate(first, second approach) spread {
	return c.fewest(func() int64 {
		event := c.fixture.newEvents(1)[0]
		c.count(func() error { return first.withResponse(event) })
		return c.count(func() error { return second.withResponse(event) })
	})
}

// fewest returns the lowest of several counts. This excludes the one-time preparation of statements, and the pings
// that pgx sends on an idle connection.
func (c *tripCounter) fewest(count func() int64) spread {
	lowest := int64(math.MaxInt64)
	for range 4 {
		lowest = min(lowest, count())
	}
	return exactly(float64(lowest))
}

func (c *tripCounter) count(deliver func() error) int64 {
	if c.err != nil {
		return 0
	}
	before := c.fixture.proxy.roundTrips.Load()
	c.err = deliver()
	return c.fixture.proxy.roundTrips.Load() - before
}
