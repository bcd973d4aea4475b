package webhook

import (
	"context"
	"errors"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

const (
	// retryTimeout is how long a delivery is retried. GitHub waits for 10 seconds, and never redelivers.
	retryTimeout    = 8 * time.Second
	firstRetryDelay = 50 * time.Millisecond
)

// attemptResult is the outcome of one try of a delivery.
type attemptResult struct {
	result *idempotency.Result
	err    error

	handlerRan bool
	ownFailure bool // the handler failed, and not because of a transient failure of its database
}

// withRetry retries the delivery after transient database failures, while the provider waits. A delivery inside
// another's transaction cannot be retried.
func (d delivery) withRetry(ctx context.Context, db *gorm.DB) run {
	return func(handle func(tx *gorm.DB) error) (*idempotency.Result, error) {
		deadline := time.Now().Add(retryTimeout)
		joined := ctx.Value(protected{}) != nil
		for retries := 0; ; retries++ {
			last := d.attempt(ctx, db, handle)
			pause := firstRetryDelay << retries
			if joined || !d.shouldRetry(last, retries) || time.Until(deadline) < pause {
				return last.result, last.err
			}
			select {
			case <-time.After(pause):
			case <-ctx.Done():
			}
			if ctx.Err() != nil { // Both cases may have been ready.
				return last.result, last.err
			}
		}
	}
}

// attempt makes one attempt. ctx cancels it only until the handler starts: abandoned requests do not queue for a stuck
// database, and a slow handler still completes.
func (d delivery) attempt(ctx context.Context, db *gorm.DB, handle func(tx *gorm.DB) error) (a attemptResult) {
	attemptCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	detach := context.AfterFunc(ctx, cancel)
	defer detach()
	a.result, a.err = d.do(db.WithContext(attemptCtx), func(tx *gorm.DB) error {
		detach()
		a.handlerRan = true
		err := handle(tx)
		a.ownFailure = err != nil && !causedByDatabase(tx, err)
		return err
	})
	return a
}

func (d delivery) shouldRetry(last attemptResult, retries int) bool {
	timedOut := errors.Is(last.err, context.DeadlineExceeded) // as after Config.HandlerTimeout
	switch {
	case last.handlerRan:
		return !d.handlerRunsOnce && !last.ownFailure && !timedOut && idempotency.Transient(last.err)
	case errors.Is(last.err, errEarlierInFlight):
		return true
	case errors.Is(last.err, idempotency.ErrInFlight):
		return retries > 0 // an attempt that lost its connection holds the key until the server notices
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
	// The handler may have recovered from cause, and then lost its connection to another service. In that case the
	// transaction still works.
	return errors.Is(err, cause) || tx.Exec("SELECT 1").Error != nil
}
