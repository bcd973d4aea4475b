package idempotency

import (
	"context"
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// Permanent marks a handler's error as one that no retry can fix, such as a malformed payload. The
// call rolls back as for any error. [Decide] then returns [DeadLetter], [Retryable] returns false, and package webhook
// responds with 422. The result has the text of err, and matches both err and [ErrPermanent] with [errors.Is].
// Permanent(nil) is nil.
//
// The call removes the mark if its context has ended, if one of the handler's statements has failed transiently or timed
// out, or if err is itself such a failure: the handler may have mistaken it for a problem with the event.
func Permanent(err error) error {
	if err == nil || errors.Is(err, ErrPermanent) {
		return err
	}
	return permanentError{error: err}
}

type permanentError struct{ error }

func (e permanentError) Unwrap() error      { return e.error }
func (permanentError) Is(target error) bool { return target == ErrPermanent }

// largeStatementBytes is the lowest max_allowed_packet that a MySQL server is likely to have.
const largeStatementBytes = 1 << 20

// errLargeStatement distinguishes a lost connection that the event's size may have caused from an outage.
var errLargeStatement = errors.New("connection lost while sending a large statement; check the server's limit, such as max_allowed_packet")

// reviewHandlerError returns the error of a handler or a WithBefore function unchanged, unless it would lead [Decide]
// to the wrong conclusion.
func (c *call) reviewHandlerError(ctx context.Context, err error) error {
	preventsRetry := errors.Is(err, ErrPermanent) || errors.Is(err, ErrSkip)
	if preventsRetry {
		if cause := c.temporaryFailure(ctx, err); cause != nil {
			err = fmt.Errorf("%w; the event should be retried, because this error may have been caused by: %w",
				overruledError{error: err}, cause)
		}
	}
	if c.scope.LostConnectionDuring(largeStatementBytes) && isDatabaseUnavailable(err) {
		return fmt.Errorf("%w: %w", err, errLargeStatement)
	}
	return err
}

// temporaryFailure returns a failure that may have caused the handler's error, and that may not recur on a retry. It
// returns nil if there is none.
func (c *call) temporaryFailure(ctx context.Context, err error) error {
	if cause := ctx.Err(); cause != nil {
		return cause
	}
	if cause := c.scope.TemporaryError(); cause != nil {
		return cause
	}
	var cause error
	errtree.Any(err, func(err error) bool {
		permanent, isPermanent := err.(permanentError) //nolint:errorlint // errtree does the unwrapping.
		if isPermanent && (c.store.IsUnavailable(permanent.error) || c.store.IsInterrupted(permanent.error)) {
			cause = permanent.error
		}
		return cause != nil
	})
	return cause
}

// overruledError is an error that no longer matches ErrPermanent or ErrSkip. It has no Unwrap method, through which
// errors.Is would find them.
type overruledError struct{ error }

func (e overruledError) Is(target error) bool {
	return target != ErrPermanent && target != ErrSkip && errors.Is(e.error, target)
}

func (e overruledError) As(target any) bool { return errors.As(e.error, target) }
