package idempotency

import (
	"context"
	"errors"
	"fmt"
)

// Permanent marks a handler's error as one that every delivery of the event would get, such as a malformed payload. The
// call rolls back as for any error. [Decide] then returns [DeadLetter], [Retryable] returns false, and package webhook
// responds with 422. The result has the text of err, and matches both err and [ErrPermanent] with [errors.Is].
// Permanent(nil) is nil.
//
// The call removes the mark if its context has ended, or if one of the handler's statements has failed transiently: the
// handler may have mistaken that failure for a problem with the event.
func Permanent(err error) error {
	if err == nil {
		return nil
	}
	return permanentError{error: err}
}

type permanentError struct{ error }

func (e permanentError) Unwrap() error      { return e.error }
func (permanentError) Is(target error) bool { return target == ErrPermanent }

// largeStatementBytes is the lowest max_allowed_packet that a MySQL server is likely to have.
const largeStatementBytes = 1 << 20

// errLargeStatement tells a lost connection that the event may have caused from an outage.
var errLargeStatement = errors.New("the connection was lost during a large statement: check the server's size limit, such as max_allowed_packet")

// reviewHandlerError returns the error of a handler or a WithBefore function unchanged, unless it would lead [Decide]
// to the wrong conclusion.
func (c *call) reviewHandlerError(ctx context.Context, err error) error {
	if errors.Is(err, ErrPermanent) {
		err = c.reviewPermanent(ctx, err)
	}
	if c.scope.LostConnectionDuring(largeStatementBytes) && isDatabaseUnavailable(err) {
		return fmt.Errorf("%w: %w", err, errLargeStatement)
	}
	return err
}

// reviewPermanent removes the mark of [Permanent] from an error that may be the consequence of a temporary failure.
func (c *call) reviewPermanent(ctx context.Context, err error) error {
	cause := ctx.Err()
	if cause == nil {
		cause = c.scope.UnretriedError()
	}
	if cause == nil {
		return err
	}
	return fmt.Errorf("idempotency: %s; retry, because this may be a consequence of: %w", err.Error(), cause)
}
