package delivery

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxClaimRetries is how often a claim that fails with store.ErrRetryTx is retried, regardless of the wait.
const maxClaimRetries = 3

// withTx calls step in a new transaction, and rolls that back unless step has committed it and returns Executed. No
// transaction remains open afterwards, even if step panics or calls runtime.Goexit.
func withTx(ctx context.Context, beginner store.Beginner, waitUntil time.Time, step func(store.Tx) Result) (result Result, rollbackFailed bool) {
	tx, err := beginner.Begin(ctx, waitUntil)
	if err != nil {
		return Failure(err), false
	}
	defer func() {
		if result.Outcome == Executed {
			return
		}
		err := tx.Rollback()
		if err == nil {
			return
		}
		rollbackFailed = true
		result = RollbackFailure(err, result)
	}()
	return step(tx), false
}

// sleepBetween sleeps for a random time from shortest to longest, so that waiting processes do not retry together. It
// wakes up at the deadline, or when ctx ends. It returns how long it slept, and whether the caller may retry: not if
// the deadline had already passed, or ctx has ended.
func sleepBetween(ctx context.Context, shortest, longest time.Duration, deadline time.Time) (slept time.Duration, retry bool) {
	began := time.Now()
	remaining := deadline.Sub(began)
	if remaining <= 0 {
		return 0, false
	}
	pause := shortest + rand.N(longest-shortest) //nolint:gosec // Jitter is not a secret.
	select {
	case <-time.After(min(pause, remaining)):
	case <-ctx.Done():
	}
	return time.Since(began), ctx.Err() == nil
}

// afterWait returns the final result of a delivery that may have ended while it was waiting.
func afterWait(ctx context.Context, key store.Key, result Result) Result {
	keepsExplanation := errors.Is(result.Err, store.ErrIncompleteKey) && !errors.Is(ctx.Err(), context.Canceled)
	if result.Outcome != InFlight || keepsExplanation {
		return result
	}
	return stopWaiting(ctx, key)
}

// stopWaiting returns the result of a delivery that no longer waits for the holder of its key. A context's deadline
// only ends the wait, but cancellation is a failure.
func stopWaiting(ctx context.Context, key store.Key) Result {
	if err := ctx.Err(); errors.Is(err, context.Canceled) {
		return Failure(fmt.Errorf("idempotency: while waiting for another delivery of %v: %w", key, err))
	}
	result := inFlight(key)
	result.Err = store.WithContextError(ctx, result.Err)
	return result
}
