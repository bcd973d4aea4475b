package idempotency

import (
	"context"
	"errors"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// batchFailureKind determines how a batch continues after an attempt.
type batchFailureKind int

const (
	noFailure batchFailureKind = iota

	// These may concern only some of the events, so the attempt is bisected.
	eventFailure   // Any error that is not listed below.
	rowLocked      // A lock timeout.
	suspectFailure // Any other timeout, exhausted resources, a missing table, or a repeatedly lost connection.

	// These concern the whole transaction. Unless a retry succeeds, the batch stops.
	claimConflict    // store.ErrStartOver, before the handler ran.
	transientFailure // A deadlock, a serialization failure or a lost connection.
	fatalFailure     // Not retried.
)

func (k batchFailureKind) stopsBatch() bool {
	return k == claimConflict || k == transientFailure || k == fatalFailure
}

// maybeSystemic reports whether such a failure often affects every event, as a locked or missing table does.
func (k batchFailureKind) maybeSystemic() bool { return k == rowLocked || k == suspectFailure }

func (a *batchAttempt) classify() batchFailureKind {
	switch {
	case a.err == nil:
		return noFailure
	case a.call.ctx.Err() != nil, errors.Is(a.err, ErrOutcomeUnknown), a.transactionLost():
		return fatalFailure
	case a.handlerRan:
		return a.classifyAfterHandler()
	}
	return a.classifyBeforeHandler()
}

// transactionLost reports whether no further attempt can run where this one did.
func (a *batchAttempt) transactionLost() bool {
	if a.lost || !a.call.joined() {
		return a.lost
	}
	return errors.Is(a.err, store.ErrHandlerTimeout) || a.call.scope.Parent.Transaction().RollbackCause() != nil
}

func (a *batchAttempt) classifyBeforeHandler() batchFailureKind {
	var network interface{ Timeout() bool }
	timedOut := errors.As(a.err, &network) && network.Timeout()
	switch {
	case errors.Is(a.err, errStillHeld):
		return transientFailure
	case errors.Is(a.err, ErrReentrant):
		return eventFailure
	case timedOut && !a.call.store.IsLockTimeout(a.err): // Each retry would cost another connect timeout.
		return fatalFailure
	case errors.Is(a.err, store.ErrRetryTx):
		return claimConflict
	case a.call.store.IsTransient(a.err):
		return transientFailure
	}
	return fatalFailure
}

func (a *batchAttempt) classifyAfterHandler() batchFailureKind {
	on := a.call.store
	transient := a.transientCause()
	switch {
	case errors.Is(a.err, context.DeadlineExceeded): // Includes store.ErrHandlerTimeout. Fewer events may finish in time.
		return suspectFailure
	case on.IsLockTimeout(transient) && on.HasRowLocks():
		return rowLocked
	case a.handlerLostConnection() && a.lostConnectionBefore(): // The claim succeeded, so the statement may be too large.
		return suspectFailure
	case transient != nil:
		return transientFailure
	case on.IsInterrupted(a.err), on.IsMissingObject(a.err):
		return suspectFailure
	}
	return eventFailure
}

// transientCause returns the transient error of the handle's own database that failed the attempt, or nil.
func (a *batchAttempt) transientCause() error {
	cause := a.err
	if a.handlerErr != nil { // It may hide the database's error, or come from another service.
		cause = a.handlerTransient
	}
	if !a.call.store.IsTransient(cause) {
		return nil
	}
	return cause
}

// handlerLostConnection reports whether the connection of a standalone attempt broke after its claim.
func (a *batchAttempt) handlerLostConnection() bool {
	cause := a.transientCause()
	return a.handlerRan && !a.call.joined() && cause != nil && !a.call.store.IsFromServer(cause)
}

func (a *batchAttempt) lostConnectionBefore() bool {
	return a.batch.progress[a.keys[0].events[0]].lostConnection
}

// errStillHeld means that a retry may have met the batch's own earlier transaction. Postponing such keys like those of
// another delivery would let later events overtake them.
var errStillHeld = errors.New("idempotency: the keys of an interrupted transaction are still held; redeliver the events")

// mayStillHoldKeys reports whether the attempt may have lost its connection. The server then rolls back later.
func (a *batchAttempt) mayStillHoldKeys() bool {
	c := a.call
	switch {
	case a.handlerLostConnection():
		return true
	case a.err == nil, c.joined(), errors.Is(a.err, errStillHeld), c.store.IsLockTimeout(a.err):
		return false
	case a.kind == claimConflict:
		return !c.store.IsFromServer(a.err)
	}
	return a.kind == transientFailure || errors.Is(a.err, context.DeadlineExceeded) || c.scope.Standalone.RollbackCause() != nil
}

// sharedError returns the error for the events of an attempt that is not bisected.
func (a *batchAttempt) sharedError() error {
	if len(a.keys) > 1 && rejectsEvent(a.err) {
		return a.errorForLaterEvents()
	}
	return a.err
}

// errorForLaterEvents returns the error for events that are given up because of this attempt. It does not wrap an error
// that would be untrue of them.
func (a *batchAttempt) errorForLaterEvents() error {
	cause := a.err
	if rejectsEvent(cause) || errors.Is(cause, ErrOutcomeUnknown) {
		cause = store.WithContextError(a.call.ctx, errors.New(cause.Error()))
	}
	return fmt.Errorf("idempotency: not processed because other events of the batch failed; redeliver this event: %w", cause)
}

// rejectsEvent reports whether a consumer would discard an event that has this error.
func rejectsEvent(err error) bool { return !Retryable(err) || errors.Is(err, ErrSkip) }
