package idempotencyotel

import (
	"context"
	"fmt"
	"sync"
	"time"

	"go.opentelemetry.io/otel"

	"github.com/gorm-idempotency/idempotency/doctor"
)

const (
	// inspectionInterval is the minimum time between the starts of two inspections. It is just under the SDK's default
	// export interval, so that each such export has a new report.
	inspectionInterval = 55 * time.Second

	// inspectionTimeout is shorter than the interval, so that inspections do not overlap.
	inspectionTimeout = 30 * time.Second

	// collectionWait is how long after the start of an inspection collections wait for it. A longer wait could exceed a
	// scrape's timeout, which would lose all metrics just when the database is slow.
	collectionWait = 2 * time.Second
)

// reportCache runs inspections on demand, one at a time, and keeps the latest result.
type reportCache struct {
	inspect func(context.Context) (*doctor.Report, error)

	mu sync.Mutex
	// current is the inspection that started last, or nil.
	current *inspection
	// report is nil if the last finished inspection failed.
	report *doctor.Report
	closed bool
}

type inspection struct {
	started time.Time
	cancel  context.CancelFunc
	done    chan struct{}
}

func newReportCache(inspect func(context.Context) (*doctor.Report, error)) *reportCache {
	return &reportCache{inspect: inspect}
}

// get returns the latest report, or nil if there is none.
func (c *reportCache) get(ctx context.Context) *doctor.Report {
	current := c.startIfDue()
	if current == nil {
		return nil
	}
	ctx, cancel := context.WithDeadline(ctx, current.started.Add(collectionWait))
	defer cancel()
	select {
	case <-current.done:
	case <-ctx.Done():
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	return c.report
}

// startIfDue returns the inspection that started last, or nil if the cache is closed.
func (c *reportCache) startIfDue() *inspection {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil
	}
	due := c.current == nil || (c.current.isDone() && time.Since(c.current.started) >= inspectionInterval)
	if due {
		// The inspection outlives the collection that starts it.
		ctx, cancel := context.WithTimeout(context.Background(), inspectionTimeout)
		c.current = &inspection{started: time.Now(), cancel: cancel, done: make(chan struct{})}
		go c.run(ctx, c.current)
	}
	if c.current.isStuck() {
		c.report = nil
	}
	return c.current
}

func (c *reportCache) run(ctx context.Context, current *inspection) {
	defer close(current.done)
	defer current.cancel()
	report, err := c.inspect(ctx)
	closed := c.store(report)
	if err != nil && !closed {
		otel.Handle(fmt.Errorf("idempotencyotel: the table's gauges are not reported: %w", err))
	}
}

func (c *reportCache) store(report *doctor.Report) (closed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.report = report
	return c.closed
}

// close cancels a running inspection, waits for it, and prevents further ones.
func (c *reportCache) close() {
	c.mu.Lock()
	c.closed = true
	current := c.current
	c.mu.Unlock()
	if current != nil {
		current.cancel()
		<-current.done
	}
}

func (i *inspection) isDone() bool {
	select {
	case <-i.done:
		return true
	default:
		return false
	}
}

// isStuck reports whether the inspection has outlived its timeout, as when a driver ignores the context.
func (i *inspection) isStuck() bool { return !i.isDone() && time.Since(i.started) > inspectionTimeout }
