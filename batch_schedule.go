package idempotency

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// batchRestarts is how often a claim that failed with store.ErrStartOver is repeated, regardless of the wait.
	batchRestarts = 3

	// systemicThreshold is how many isolated events must fail, before any succeeds, to suspect a systemic failure.
	systemicThreshold = 3

	// systemicSample is how many of the remaining events must then fail to confirm it.
	systemicSample = 8
)

// run processes the keys, then retries those that other deliveries held until the wait is over.
func (b *batch) run(keys []batchKey) {
	for {
		completed := b.runPass(keys)
		if !completed || len(b.held) == 0 || !b.waitForHeld() {
			break
		}
		keys = b.held
		b.held = nil
		slices.SortFunc(keys, func(x, y batchKey) int { return cmp.Compare(x.events[0], y.events[0]) })
	}
	b.giveUpHeld()
}

// runPass processes the keys chunk by chunk. It returns false if the batch had to stop.
func (b *batch) runPass(keys []batchKey) bool {
	var stopped error
	for chunk := range slices.Chunk(keys, store.MaxBatch) {
		if stopped != nil {
			b.fail(stopped, chunk...)
			continue
		}
		stopped = b.runChunk(chunk)
	}
	return stopped == nil
}

// runChunk processes the keys in one transaction, and bisects them if that fails. If the batch has to stop, it returns
// the error for all later events.
func (b *batch) runChunk(chunk []batchKey) error {
	pending := [][]batchKey{chunk} // In input order.
	anySucceeded := false
	suspects := 0
	for len(pending) > 0 {
		a := b.attemptWithRetries(pending[0])
		pending = pending[1:]
		switch {
		case a.err == nil:
			anySucceeded = true
		case a.kind.stopsBatch():
			b.fail(a.sharedError(), a.keys...)
			stopped := a.errorForLaterEvents()
			b.fail(stopped, slices.Concat(pending...)...)
			return stopped
		case len(a.keys) > 1:
			half := len(a.keys) / 2
			pending = slices.Insert(pending, 0, a.keys[:half], a.keys[half:])
		default:
			b.fail(a.err, a.keys...)
			if anySucceeded || !a.kind.maybeSystemic() {
				continue
			}
			suspects++
			if suspects == systemicThreshold && b.sampleFails(slices.Concat(pending...)) {
				b.fail(a.errorForLaterEvents(), slices.Concat(pending...)...)
				return nil
			}
		}
	}
	return nil
}

// attemptWithRetries retries transient failures in place, so that no later event overtakes the keys. It returns the
// last attempt.
func (b *batch) attemptWithRetries(keys []batchKey) *batchAttempt {
	// Each transaction has its own deadline: a long batch would otherwise stop at its first deadlock.
	deadline := time.Now().Add(b.call.options.wait)
	for retries := 0; ; retries++ {
		a := b.attempt(keys, b.handler)
		keys = a.keys
		b.held = append(b.held, a.held...)
		retry := false
		switch a.kind {
		case claimConflict:
			retry = retries < batchRestarts || b.pause(deadline)
		case transientFailure:
			retry = b.pause(deadline) || a.handlerLostConnection() // A second loss is bisected.
		case rowLocked:
			retry = len(keys) == 1 && b.pause(b.waitDeadline())
		}
		if !retry {
			a.err = store.WithContextError(b.call.ctx, a.err)
			return a
		}
	}
}

// sampleFails reports whether every event of a sample fails in a way that may be systemic. The sample starts with the
// last event, so no run of bad events at the front can condemn the good ones after it. The rest is random, so that a
// redelivery tries other events.
func (b *batch) sampleFails(keys []batchKey) bool {
	if len(keys) <= 2*systemicSample {
		return false // Bisection costs little more.
	}
	last := len(keys) - 1
	sample := append([]int{last}, rand.Perm(last)[:systemicSample-1]...) //nolint:gosec // The sample is not a secret.
	for _, i := range sample {
		if !b.probe(keys[i]).maybeSystemic() {
			return false
		}
	}
	return true
}

// waitDeadline is when the batch stops waiting for keys and rows that other transactions hold.
func (b *batch) waitDeadline() time.Time { return b.call.Began.Add(b.call.options.wait) }

// waitForHeld sleeps before a retry of the held keys. It returns false if they must not be retried.
func (b *batch) waitForHeld() bool {
	began := time.Now()
	retry := b.pause(b.waitDeadline())
	waited := time.Since(began).Truncate(time.Millisecond)
	for _, key := range b.held {
		for _, i := range key.events {
			b.progress[i].waited += waited
		}
	}
	return retry
}

// pause sleeps before a retry. It returns false if there must be none.
func (b *batch) pause(deadline time.Time) bool {
	left := time.Until(deadline)
	if b.call.joined() || left <= 0 {
		return false
	}
	jittered := 10*time.Millisecond + rand.N(90*time.Millisecond) //nolint:gosec // Jitter is not a secret.
	select {
	case <-time.After(min(jittered, left+time.Millisecond)):
	case <-b.call.ctx.Done():
	}
	return b.call.ctx.Err() == nil
}

// giveUpHeld adds the context's error to the events that are still in flight. As in [Do], a deadline only ends the wait,
// but cancellation is a failure.
func (b *batch) giveUpHeld() {
	ctx := b.call.ctx
	for _, key := range b.held {
		for _, i := range key.events {
			if errors.Is(ctx.Err(), context.Canceled) {
				err := fmt.Errorf("idempotency: while waiting for another delivery of %v: %w", b.key(key), ctx.Err())
				b.setResult(i, delivery.Failed, BatchResult{Err: err})
				continue
			}
			b.results[i].Err = store.WithContextError(ctx, b.results[i].Err)
		}
	}
}
