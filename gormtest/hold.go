package gormtest

import (
	"context"
	"sync"
	"time"

	"github.com/gorm-idempotency/idempotency"
)

const (
	// rivalTimeout limits the wait for a second handler, which may first have to open its connection. There is none if the
	// application serializes its deliveries.
	rivalTimeout = time.Second

	// overlapTime is how long the other handlers then have to read.
	overlapTime = 250 * time.Millisecond
)

// commitHold delays the first commits of a burst, so that other handlers read the rows that those are about to change.
// Otherwise the first handler often commits before a second has a connection. All commits share one delay.
type commitHold struct {
	rivalWait time.Duration
	overlap   time.Duration
	once      sync.Once

	// claims has an element for each of the burst's first two claims.
	claims chan struct{}
}

// newCommitHold returns a hold that takes only a part of the plugin's timeouts, so that deliveries still succeed.
func newCommitHold(config idempotency.Config) *commitHold {
	hold := &commitHold{rivalWait: rivalTimeout, overlap: overlapTime, claims: make(chan struct{}, 2)}
	if config.HandlerTimeout > 0 { // A correct handler spends the overlap waiting for a lock.
		hold.overlap = min(hold.overlap, config.HandlerTimeout/4)
	}
	if config.Wait > 0 { // A duplicate waits for the whole delay.
		hold.rivalWait = min(hold.rivalWait, config.Wait/2)
		hold.overlap = min(hold.overlap, config.Wait/4)
	}
	return hold
}

// maxDelay returns the most that the hold adds to a delivery.
func (h *commitHold) maxDelay() time.Duration { return h.rivalWait + h.overlap }

// countClaim notes that a handler is about to start.
func (h *commitHold) countClaim() {
	select {
	case h.claims <- struct{}{}:
	default:
	}
}

// wait returns when commits may proceed. It uses at most a quarter of the time that the transaction's ctx has left.
func (h *commitHold) wait(ctx context.Context) {
	h.once.Do(func() {
		limit := h.maxDelay()
		if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
			limit = min(limit, time.Until(deadline)/4)
		}
		end := time.Now().Add(limit)
		if h.awaitRival(min(h.rivalWait, limit)) {
			time.Sleep(min(h.overlap, time.Until(end)))
		}
	})
}

// awaitRival reports whether a second handler has started within the timeout.
func (h *commitHold) awaitRival(timeout time.Duration) bool {
	expired := time.After(timeout)
	for range cap(h.claims) {
		select {
		case <-h.claims:
		case <-expired:
			return false
		}
	}
	return true
}

// holdFirstCommits installs a commitHold for the burst, unless its handlers cannot overlap.
func (r *Recorder) holdFirstCommits() {
	newEvents := r.events - 1 // Event 0 was processed before the burst.
	if newEvents > 1 && r.dialect.canOverlapHandlers(r) {
		r.hold.Store(newCommitHold(r.config))
	}
}

// beforeCommit is called before a connection sends COMMIT. A transaction without a key must not use up the hold.
func (r *Recorder) beforeCommit(ctx context.Context, conn uint32) {
	if hold := r.hold.Load(); hold != nil && r.holdsKey(conn) {
		hold.wait(ctx)
	}
}

// deliveryTimeout returns how long a delivery may take. A hold does not count against [WithTimeout].
func (r *Recorder) deliveryTimeout() time.Duration {
	if hold := r.hold.Load(); hold != nil {
		return max(r.timeout, r.timeout+hold.maxDelay()) // The sum can overflow.
	}
	return r.timeout
}
