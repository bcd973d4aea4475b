package idempotencygrpc

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

const (
	timeoutMessage     = "the call timed out: retry with the same idempotency key"
	unavailableMessage = "the service is temporarily unavailable: retry with the same idempotency key"
)

// reject fails a call before any database work. It also calls Config.Observe, because idempotency.Do is not reached.
func (c *call) reject(ctx context.Context, err error) error {
	rejection := c.fail(ctx, err)
	c.observeRejection(ctx, err)
	return rejection
}

// observeRejection calls Config.Observe. Like idempotency.Do, it recovers from a panic in the callback.
func (c *call) observeRejection(ctx context.Context, err error) {
	if c.observe == nil {
		return
	}
	defer func() {
		if panicked := recover(); panicked != nil {
			logline.Errorf(ctx, c.db.Logger, "idempotencygrpc: Config.Observe panicked with a %T", panicked)
		}
	}()
	c.observe(ctx, idempotency.Observation{Kind: idempotency.Refused, Source: source, EventID: c.id, Err: err})
}

// fail logs an error that is not the handler's, and returns the status that the client receives in its place.
func (c *call) fail(ctx context.Context, err error) error {
	code, message := describeError(ctx, err)
	cause := err
	if sentinel := overrulingError(err); sentinel != nil && c.handlerErr != nil {
		cause = sentinel // err may include the text of the handler's error.
	}
	blockedClaim := code == codes.Aborted && idempotency.Transient(err) // Unlike a duplicate, it needs an operator.
	if blockedClaim {
		logline.Errorf(ctx, c.db.Logger, "%s: returned %v: %v", c.logPrefix(), code, cause)
	} else {
		c.logFailure(ctx, code, cause.Error())
	}
	return status.Error(code, message)
}

// overrulingError returns the error in err that takes precedence over the handler's error, or nil. After a timeout or
// a rejected statement the handler's error is only a consequence, and after an unknown outcome it would wrongly imply a
// rollback.
func overrulingError(err error) error {
	var config *idempotency.ConfigError
	if errors.As(err, &config) && config.Field == "Config.Isolation" {
		return config
	}
	for _, sentinel := range []error{idempotency.ErrOutcomeUnknown, idempotency.ErrHandlerTimeout, idempotency.ErrRefused, errClientLeft} {
		if errors.Is(err, sentinel) {
			return sentinel
		}
	}
	return nil
}

// describeError returns the code and message for err. The first match wins. No message includes text from the
// database, the request or the response.
func describeError(ctx context.Context, err error) (codes.Code, string) {
	var invalidKey keyError
	switch {
	case errors.As(err, &invalidKey):
		return codes.InvalidArgument, invalidKey.Error()
	case errors.Is(err, errNoCaller):
		return codes.Unauthenticated, "the call is not authenticated"
	case errors.Is(err, idempotency.ErrOutcomeUnknown):
		return codes.Unavailable, "the call may have been processed: retry with the same idempotency key"
	case errors.Is(err, idempotency.ErrDigestMismatch):
		return codes.FailedPrecondition, "this idempotency key was already used with a different request"
	case errors.Is(err, idempotency.ErrInFlight):
		return codes.Aborted, "a call with this idempotency key is in progress: retry later with the same key"
	case errors.Is(err, idempotency.ErrResponseTooLarge):
		return codes.ResourceExhausted, "the response is too large to store, so the call was rolled back"
	case errors.Is(err, errClientLeft):
		return codes.DeadlineExceeded, timeoutMessage
	case errors.Is(ctx.Err(), context.Canceled):
		return codes.Canceled, "the call was cancelled"
	case errors.Is(err, idempotency.ErrHandlerTimeout), ctx.Err() != nil:
		return codes.DeadlineExceeded, timeoutMessage
	case isTemporary(err):
		return codes.Unavailable, unavailableMessage
	}
	return codes.Internal, "internal error: see the server's log"
}

// isTemporary reports whether a retry may succeed without a migration or a deployment.
func isTemporary(err error) bool {
	needsFix := errors.Is(err, idempotency.ErrSchema) ||
		errors.Is(err, idempotency.ErrInvalidConfig) ||
		errors.Is(err, idempotency.ErrUnsupported)
	return !needsFix && verdict.IsOutage(err)
}

// markUnavailable gives the code Unavailable to a handler's error that has no status, if a transient database failure
// caused it. gRPC would send Unknown, which clients do not retry, with the database's text. ctx is the handler's.
func markUnavailable(ctx context.Context, err error) error {
	_, hasStatus := status.FromError(err)
	if hasStatus || ctx.Err() != nil || idempotency.TransientError(ctx, err) == nil {
		return err
	}
	return unavailableError{error: err}
}

// unavailableError keeps the text and the chain of the handler's error, for outer interceptors.
type unavailableError struct{ error }

func (e unavailableError) Unwrap() error { return e.error }

// GRPCStatus returns what the client receives.
func (unavailableError) GRPCStatus() *status.Status {
	return status.New(codes.Unavailable, unavailableMessage)
}

// overruledError is the result of Scope.Overrule, with the status of the handler's error. The client must not get the database's text.
type overruledError struct {
	error

	status *status.Status
}

func (e overruledError) Unwrap() error { return e.error }

// GRPCStatus returns what the client receives.
func (e overruledError) GRPCStatus() *status.Status { return e.status }

// statusOf returns the status that gRPC sends for a handler's error.
func statusOf(err error) *status.Status {
	if sent, ok := status.FromError(err); ok {
		return sent
	}
	return status.FromContextError(err)
}

// warnOfUnknownDeadline logs once that a handler got no grace period, although its client may have caused the timeout.
func (c *call) warnOfUnknownDeadline(ctx context.Context) {
	if c.work.endedByUnknownDeadline() && !c.warnedOfDeadline.Swap(true) {
		logline.Warnf(ctx, c.db.Logger, "%s: the handler was stopped at a deadline that may be the client's, because other code has replaced "+
			"the call's grpc.ServerTransportStream: give the replacement a Context method that calls that of the original", c.logPrefix())
	}
}

// logHandlerError logs a rollback. It omits the error's text, which may quote the request.
func (c *call) logHandlerError(ctx context.Context) {
	cause := "rolled back because the handler returned an error"
	if c.transientErr != nil {
		cause += ", after: " + c.transientErr.Error()
	}
	c.logFailure(ctx, statusOf(c.handlerErr).Code(), cause)
}

func (c *call) logFailure(ctx context.Context, code codes.Code, cause string) {
	line := fmt.Sprintf("%s: returned %v: %s", c.logPrefix(), code, cause)
	switch code {
	case codes.Canceled:
		return // The client knows that it cancelled its call.
	case codes.Aborted:
		logline.Infof(ctx, c.db.Logger, "%s", line)
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.FailedPrecondition,
		codes.OutOfRange, codes.Unauthenticated:
		logline.Warnf(ctx, c.db.Logger, "%s", line)
	default:
		logline.Errorf(ctx, c.db.Logger, "%s", line)
	}
}

func (c *call) logPrefix() string {
	if c.id == "" {
		return "idempotencygrpc: " + c.method
	}
	return fmt.Sprintf("idempotencygrpc: %s: event %q of source %q", c.method, c.id, source)
}

// withReason makes the list of failed events show the code of a handler's status error. It returns an error that has a
// reason or a cause of its own unchanged.
func withReason(err error) error {
	_, isStatus := status.FromError(err)
	hasReason := errors.As(err, new(interface{ Reason() string }))
	if !isStatus || hasReason || errors.Unwrap(err) != nil {
		return err
	}
	return statusError{error: err}
}

type statusError struct{ error }

func (e statusError) Unwrap() error { return e.error }

func (e statusError) Reason() string {
	return "the handler returned the gRPC code " + status.Code(e.error).String()
}
