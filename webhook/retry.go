package webhook

import (
	"context"
	"errors"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

const (
	// retryTimeout is how long a delivery is retried. GitHub waits for 10 seconds, and never redelivers.
	retryTimeout = 8 * time.Second

	// firstRetryDelay is the delay before the first retry. It doubles with each further one.
	firstRetryDelay = 50 * time.Millisecond
)

// withRetry processes a delivery, and retries it after transient database failures until ctx is done or retryLimit
// is reached.
func withRetry(ctx context.Context, db *gorm.DB, d delivery, handle txFunc) (*idempotency.Result, error) {
	began := time.Now()
	joined := enclosingHandler(ctx) != nil // A delivery inside another's transaction cannot be retried.
	for retries := 0; ; retries++ {
		last := d.attempt(ctx, db, handle)
		if last.err == nil {
			return last.result, nil
		}
		if joined || !d.shouldRetry(last, retries) {
			return nil, last.err
		}
		remaining := retryLimit(last.err) - time.Since(began)
		if remaining <= 0 {
			return nil, last.err
		}
		if err := sleep(ctx, min(firstRetryDelay<<retries, remaining)); err != nil {
			return nil, last.err // The provider has stopped waiting.
		}
	}
}

// retryLimit returns how long after the start of a delivery a retry may begin. A blocked claim only waits, as any other
// statement on a locked table would, so its limit is beyond the timeouts of providers.
func retryLimit(err error) time.Duration {
	if isBlockedClaim(err) {
		return gracePeriod
	}
	return retryTimeout
}

// isBlockedClaim reports whether a claim has timed out in the database. Although its error is ErrInFlight, there may be
// no other delivery that processes the event.
func isBlockedClaim(err error) bool {
	return errors.Is(err, idempotency.ErrInFlight) && idempotency.Transient(err)
}

// attemptResult is the outcome of one attempt at a delivery.
type attemptResult struct {
	result *idempotency.Result
	err    error

	handlerRan bool

	// applicationError is true if the handler returned an error other than a transient failure of its own database.
	applicationError bool
}

// attempt tries the delivery once. ctx cancels it only until the handler starts, so that abandoned requests do not
// queue for a stuck database, and a slow handler still completes.
func (d delivery) attempt(ctx context.Context, db *gorm.DB, handle txFunc) attemptResult {
	attemptCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	detach := context.AfterFunc(ctx, cancel)
	defer detach()

	var outcome attemptResult
	outcome.result, outcome.err = d.do(db.WithContext(&outlastingContext{Context: attemptCtx, request: ctx}), func(tx *gorm.DB) error {
		if !detach() {
			// The provider has left, and cancel may still be pending. Complete it, so that the handler starts only if its
			// transaction survives, as it does after WithBefore.
			cancel()
			if err := tx.Statement.Context.Err(); err != nil {
				return err
			}
		}
		outcome.handlerRan = true
		err := handle(tx)
		outcome.applicationError = err != nil && !causedByDatabase(tx, err)
		return err
	})
	return outcome
}

// shouldRetry reports whether a failed attempt is worth repeating. retries is the number of attempts before it.
func (d delivery) shouldRetry(last attemptResult, retries int) bool {
	if last.handlerRan {
		timedOut := errors.Is(last.err, context.DeadlineExceeded) // For example, Config.HandlerTimeout expired.
		if d.handlerRunsOnce || last.applicationError || timedOut {
			return false
		}
		return idempotency.Transient(last.err)
	}
	switch {
	case errors.Is(last.err, verdict.ErrEarlierInFlight), isBlockedClaim(last.err):
		return true
	case errors.Is(last.err, idempotency.ErrInFlight):
		// A previous attempt that lost its connection holds the key until the server notices.
		return retries > 0
	}
	return idempotency.Transient(last.err)
}

// causedByDatabase reports whether a handler's error is a transient failure of the handler's own database.
func causedByDatabase(tx *gorm.DB, err error) bool {
	if !idempotency.Transient(err) {
		return false
	}
	cause := idempotency.TransientError(tx.Statement.Context, err)
	if cause == nil {
		return false
	}
	if errors.Is(err, cause) {
		return true
	}
	// The handler may have recovered from cause, and then lost its connection to another service. In that case the
	// transaction still works.
	return tx.Exec("SELECT 1").Error != nil
}

// sleep waits for delay. It returns the context's error if ctx is done, even if the delay has elapsed too.
func sleep(ctx context.Context, delay time.Duration) error {
	select {
	case <-time.After(delay):
	case <-ctx.Done():
	}
	return ctx.Err()
}
