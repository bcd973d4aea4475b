package main

import (
	"context"
	"errors"
	"fmt"
	"runtime/pprof"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

const (
	// throughputWorkers is the number of goroutines that deliver new events, and the size of their pool.
	throughputWorkers = 16
	openBatches       = 8
	// stormDuplicates exceeds the size of the pool, so duplicates that each keep a connection can exhaust it.
	stormDuplicates = 32
)

// saturated keeps every connection of a pool busy.
var saturated = condition{id: local.id, name: local.name, connections: throughputWorkers}

// scenario is what else happens while new events are delivered.
type scenario struct {
	// id selects the scenario on the command line.
	id   string
	name string
	// start returns once the scenario is in effect. It lasts until stop is called.
	start func(*backgroundLoad, idempotentApproach) (stop func() error, err error)
}

var scenarios = []scenario{
	{id: "quiet", name: "quiet", start: (*backgroundLoad).none},
	{id: "batches", name: "8 open batches", start: (*backgroundLoad).holdBatches},
	{id: "storm", name: "retry storm", start: (*backgroundLoad).retryStorm},
}

// throughput measures how many new events each approach processes per second, in each scenario.
func (b *bench) throughput() (*table, error) {
	t := &table{
		Title:   fmt.Sprintf("New events per second, on %d connections", throughputWorkers),
		Columns: []string{"hand-written, events/s", "library, events/s", overheadColumn},
	}
	return t, b.forEachFixture([]condition{saturated}, func(s *fixture) error {
		load, err := newBackgroundLoad(s, b.batchEvents)
		if err != nil {
			return err
		}
		for _, current := range scenarios {
			if !b.only.scenarios.has(current.id) {
				continue
			}
			rates, err := b.compareThroughput(s, load, current)
			if err != nil {
				return fmt.Errorf("%s: %w", current.name, err)
			}
			handWritten := rates[0]
			for i, l := range s.libraries {
				library := rates[1+i]
				t.add(l.name+", "+current.name, spreadOf(handWritten), spreadOf(library), rateRatio(library, handWritten))
			}
		}
		t.groupRows()
		return nil
	})
}

// compareThroughput returns the rates of the hand-written SQL and of each library, in that order.
func (b *bench) compareThroughput(s *fixture, load *backgroundLoad, current scenario) ([][]float64, error) {
	rateOf := func(name string, a idempotentApproach) variant {
		// The label separates the approaches in a CPU profile. A handler takes its labels from the delivery's context.
		labeled := pprof.WithLabels(context.Background(), pprof.Labels("approach", name))
		deliver := a.withContext(labeled).withResponse
		return func() (float64, error) {
			stopScenario, err := current.start(load, a)
			if err != nil {
				return 0, err
			}
			workers := startWorkers(labeled, deliver)
			rate := workers.eventsPerSecond(b.window)
			workers.stopping.Store(true)
			// The scenario may be blocking the workers, so it ends first.
			err = errors.Join(stopScenario(), workers.running.Wait())
			s.placed += int(workers.delivered.Load())
			return rate, err
		}
	}
	variants := []variant{rateOf("hand-written", s.handWritten)}
	for _, l := range s.libraries {
		variants = append(variants, rateOf(l.name, l))
	}
	return b.compare(variants...)
}

// rateRatio is like ratio, but has no value if the divisor has processed no event in some round.
func rateRatio(of, to []float64) spread {
	if slices.Contains(to, 0) {
		return notApplicable
	}
	return ratio(of, to)
}

// workerGroup delivers new events as fast as it can.
type workerGroup struct {
	running   errgroup.Group
	stopping  atomic.Bool
	delivered atomic.Int64
}

// startWorkers starts workers that have the profiler labels of ctx.
func startWorkers(ctx context.Context, deliver deliverFunc) *workerGroup {
	w := &workerGroup{}
	for range throughputWorkers {
		w.running.Go(func() error {
			pprof.SetGoroutineLabels(ctx)
			for !w.stopping.Load() {
				if err := deliver(newEvent()); err != nil {
					return err
				}
				w.delivered.Add(1)
			}
			return nil
		})
	}
	return w
}

// eventsPerSecond counts the deliveries that finish within a window. It first lets the load reach a steady state.
func (w *workerGroup) eventsPerSecond(window time.Duration) float64 {
	time.Sleep(window / 5)
	began := time.Now()
	before := w.delivered.Load()
	time.Sleep(window)
	return float64(w.delivered.Load()-before) / time.Since(began).Seconds()
}

// backgroundLoad implements the scenarios on one database.
type backgroundLoad struct {
	orders *orderCounter
	// consumer has its own pool and plugin, like a queue consumer in another process.
	consumer    *gorm.DB
	batchEvents int
}

func newBackgroundLoad(s *fixture, batchEvents int) (*backgroundLoad, error) {
	consumer, err := s.connect(s.dialector())
	if err != nil {
		return nil, err
	}
	return &backgroundLoad{orders: &s.orderCounter, consumer: consumer, batchEvents: batchEvents}, usePlugin(consumer)
}

func (*backgroundLoad) none(idempotentApproach) (stop func() error, err error) {
	return func() error { return nil }, nil
}

// holdBatches keeps the transactions of several batches open. They use the library whichever approach is measured, so
// the server has the same load.
func (l *backgroundLoad) holdBatches(idempotentApproach) (stop func() error, err error) {
	held := newHeldDeliveries()
	for range openBatches {
		events := l.orders.newBatch(l.batchEvents)
		err := held.start(func(block func()) error {
			_, err := idempotency.DoBatch(l.consumer, source, events, func(tx *gorm.DB, claimed []idempotency.Event) error {
				block()
				return placeOrders(tx, claimed)
			})
			return err
		})
		if err != nil {
			return nil, err
		}
	}
	return held.finish, nil
}

// retryStorm keeps one event's handler running, and redelivers that event through the pool that is measured.
func (l *backgroundLoad) retryStorm(a idempotentApproach) (stop func() error, err error) {
	event := l.orders.newEvents(1)[0]
	held := newHeldDeliveries()
	if err := held.start(func(block func()) error { return a.withSlowHandler(event, block) }); err != nil {
		return nil, err
	}
	for range stormDuplicates {
		held.running.Go(func() error {
			for {
				if err := a.withResponse(event); !errors.Is(err, idempotency.ErrInFlight) {
					return err
				}
			}
		})
	}
	return held.finish, nil
}

// heldDeliveries are deliveries whose handlers block until finish is called.
type heldDeliveries struct {
	running  errgroup.Group
	released chan struct{}
}

func newHeldDeliveries() *heldDeliveries { return &heldDeliveries{released: make(chan struct{})} }

// start runs deliver on a new goroutine, and returns once its handler has called block. If deliver returns first, start
// finishes all deliveries and fails.
func (h *heldDeliveries) start(deliver func(block func()) error) error {
	blocked := make(chan struct{})
	returned := make(chan struct{})
	h.running.Go(func() error {
		defer close(returned)
		return deliver(sync.OnceFunc(func() { // A batch that is split calls its handler several times.
			close(blocked)
			<-h.released
		}))
	})
	select {
	case <-blocked:
		return nil
	case <-returned:
		return errors.Join(errors.New("a delivery returned without running its handler"), h.finish())
	}
}

// finish releases the handlers, and waits for the deliveries.
func (h *heldDeliveries) finish() error {
	close(h.released)
	return h.running.Wait()
}
