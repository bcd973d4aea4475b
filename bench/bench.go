package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
)

// options specify what a run measures.
type options struct {
	size
	only filters
	// dataDir keeps the large tables between runs.
	dataDir string
}

// filters restrict the benchmarks that run on several databases.
type filters struct{ products, conditions, workloads, scenarios, entryPoints, shapes selection }

// size specifies how much is measured.
type size struct {
	// deliveries is the number of deliveries per variant and round.
	deliveries int
	// batchEvents is the number of events per batch.
	batchEvents int
	// rounds is the number of rounds per comparison, excluding the warm-up.
	rounds int
	// limit is the time after which a comparison stops, once it has completed minRounds.
	limit time.Duration
	// window is how long a round of the throughput benchmark counts events. It also scales the inbox benchmarks' pauses.
	window time.Duration
	// keys is the number of keys in a table whose size is measured.
	keys int
	// largeTables has the number of keys in each table of the scale benchmark.
	largeTables []int
	// sweeps is the number of sweep batches per large table, and sweepBatch the number of keys in each.
	sweeps, sweepBatch int
	// smallBacklog and largeBacklog are the numbers of messages in the inbox tables that are compared.
	smallBacklog, largeBacklog int
	// snapshotMessages is the number of messages that are processed under an open snapshot before the measurement.
	snapshotMessages int
	// reservationWait is the time after which the reservations of those messages would have expired.
	reservationWait time.Duration
	// longDelay is a round-trip time at which latency limits throughput before the CPU does.
	longDelay time.Duration
	// orderingKeys is the number of ordering keys that share a backlog.
	orderingKeys int
	// shortSequence and longSequence are the numbers of messages in the backlogs of one ordering key that are compared.
	shortSequence, longSequence int
	// largePayload is the number of bytes in the largest payload of an entry point.
	largePayload int
	// manyStatements is the number of statements in its longest handler.
	manyStatements int
}

var full = size{
	deliveries:  200,
	batchEvents: 500,
	rounds:      40,
	limit:       6 * time.Second,
	window:      250 * time.Millisecond,
	keys:        40_000,
	largeTables: []int{1_000_000, 10_000_000, 100_000_000},
	sweeps:      9,
	sweepBatch:  5000,

	smallBacklog: 10_000,
	largeBacklog: 1_000_000,

	snapshotMessages: 30_000,
	reservationWait:  90 * time.Second,
	longDelay:        25 * time.Millisecond,

	orderingKeys:  1000,
	shortSequence: 1000,
	longSequence:  10_000,

	largePayload:   10 << 20,
	manyStatements: 1000,
}

// perRound returns the number of deliveries per variant and round. With a delay, each takes longer and varies less.
func (s size) perRound(c condition) int {
	if c.delay > 0 {
		return max(1, s.deliveries/8) * c.connections
	}
	return s.deliveries
}

// batchesPerRound returns the number of batches per variant and round.
func (s size) batchesPerRound() int { return max(1, s.deliveries/64) }

// bench holds the state that all benchmarks share. It starts each server on first use. The servers stop when the
// process exits, even after a crash.
type bench struct {
	options
	server  *server
	engines map[string]engine
	// versions has the version of each product that was measured, by name.
	versions map[string]string
}

func newBench(o options) *bench {
	return &bench{options: o, engines: make(map[string]engine), versions: make(map[string]string)}
}

// run calls show with the tables of each benchmark, and then stops the servers.
func (b *bench) run(benchmarks []benchmark, show func(*table) error) (err error) {
	defer func() { err = errors.Join(err, b.stop()) }()
	for _, m := range benchmarks {
		tables, err := m.run(b)
		if err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
		for _, t := range tables {
			t.Name = cmp.Or(t.Name, m.name)
			if err := show(t); err != nil {
				return err
			}
		}
	}
	return nil
}

// update is like run, and also writes each table's excerpt to its page under root as soon as it is complete.
func (b *bench) update(root string, benchmarks []benchmark, show func(*table) error) error {
	return b.run(benchmarks, func(t *table) error {
		if err := errors.Join(show(t), updatePage(root, t.Name, t.excerpt().String())); err != nil {
			return err
		}
		if t.Name == withResponse.id { // The documented setup is that of the main table.
			return updatePage(root, "setup", b.setup())
		}
		return nil
	})
}

func (b *bench) postgres() (_ *server, err error) {
	if b.server == nil {
		b.server, err = startServer(context.Background(), pgserver.Options{Settings: serverSettings})
	}
	return b.server, err
}

func (b *bench) engine(p product) (engine, error) {
	if e, ok := b.engines[p.id]; ok {
		return e, nil
	}
	e, err := p.start(b)
	if err != nil {
		return nil, err
	}
	b.engines[p.id] = e
	return e, nil
}

// stop stops the servers, and removes their files.
func (b *bench) stop() error {
	var err error
	for _, e := range b.engines {
		err = errors.Join(err, e.stop())
	}
	clear(b.engines)
	if b.server != nil {
		err = errors.Join(err, b.server.local.Stop())
		b.server = nil
	}
	return err
}
