package inbox

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/delivery/failurelog"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// An attempt has three steps:
//
//  1. Reserve. One UPDATE counts the attempt and schedules the next one, if no other worker has changed the row. A killed
//     worker therefore needs no recovery, and a message that kills its process runs out of attempts.
//  2. Process. The event's key is claimed, the handler runs, and the row is deleted in the handler's transaction.
//  3. Record. If that transaction did not commit, the row is deleted, rescheduled, or made a dead letter.
//
// A reservation only saves work. If it ends early, a second worker finds the key in flight or stored.

const (
	// statementTimeout limits each of the statements that reserve a message, read it, and record a result.
	statementTimeout = 10 * time.Second

	// abandonDelay is how long an attempt waits for its handler to return after Config.Timeout.
	abandonDelay = time.Second

	// maxPauses is how many of a message's attempts may go uncounted, so that no cause retries it forever. An outage uses up
	// at most one, because no attempt can start during it.
	maxPauses = 25

	// longestPauseDelay limits the backoff after an attempt that did not count.
	longestPauseDelay = time.Minute

	// maxErrorBytes limits a stored error. A longer one ends with truncationMark.
	maxErrorBytes  = 4096
	truncationMark = "... (truncated)"
)

// The failures that the inbox itself detects.
var (
	errUnfinished = errors.New("the last attempt did not finish: its process crashed, was killed, or lost the database")
	errTimeout    = errors.New("the attempt exceeded the inbox's Config.Timeout")
	errAbandoned  = fmt.Errorf("%w, and its handler has not returned; make it observe its context", errTimeout)
	errUnreadable = errors.New("the message could not be read")
	errPanic      = errors.New("the handler panicked")
	errGoexit     = errors.New("the handler called runtime.Goexit")
	errTooOld     = errors.New("the message has waited for longer than the retention of its key, so its event may have been " +
		"processed already; check that, and retry it with --force or Filter.Force")

	// errRecordCancelled usually means that a call has deferred the cancellation of a context that its result still needs.
	errRecordCancelled = errors.New("the external call succeeded, but recording its result failed on a cancelled context; " +
		"use tx.Statement.Context in the returned function")

	// errNotStarted means that a claim has outlasted its context, as SQLite's can while it waits for the write lock.
	errNotStarted = fmt.Errorf("%w before the handler started", errTimeout)
)

// attempt is one try at a message that this worker has reserved.
type attempt struct {
	in      *Inbox
	due     dueMessage
	message Message

	// ctx has the values of Run's context, and never ends.
	ctx context.Context

	// reservedUntil is the row's run_at for as long as no other worker has taken it.
	reservedUntil time.Time

	// mu guards progress, which a handler can still change after it has been abandoned.
	mu       sync.Mutex
	progress progress
}

// progress is how far an attempt has got.
type progress struct {
	// startedAt is the server's time when the event's key was found free, and the application's code was called. It is zero
	// before that.
	startedAt time.Time

	// handlerFailed reports that the application's code returned an error of its own, and databaseFailed that it returned
	// one after a transient failure of its transaction.
	handlerFailed  bool
	databaseFailed bool
}

// attempt reserves and processes a message, and returns the function that records the result. That function can be called
// again if it fails. An error means that the message could not be reserved. The end of ctx interrupts nothing.
func (in *Inbox) attempt(ctx context.Context, due dueMessage) (record func() error, err error) {
	if !in.keys.HasRowLocks() {
		// Workers with a backlog would otherwise take the write lock again and again, while a provider waits for it.
		in.adding.waitForCurrent(ctx)
	}
	a := &attempt{in: in, due: due, ctx: context.WithoutCancel(ctx), reservedUntil: due.RunAt}
	if due.Running && due.Attempts >= in.config.MaxAttempts {
		deadLetter := due.Schedule
		deadLetter.RunAt = time.Time{}
		deadLetter.SafeUntil = a.safeUntil()
		return func() error { return a.reschedule(deadLetter, a.outcomeOf(errUnfinished)) }, nil
	}

	reserved, err := a.reserve()
	if err != nil || !reserved {
		return nothingToRecord, err
	}
	result := a.process()
	switch {
	case result.deleted:
		return nothingToRecord, nil
	case result.decision == idempotency.Ack: // It is a duplicate, or the handler skipped it.
		return a.deleteMessage, nil
	}
	next := a.scheduleAfter(result)
	return func() error { return a.reschedule(next, result) }, nil
}

func nothingToRecord() error { return nil }

// reserve reports false if another worker was first.
func (a *attempt) reserve() (bool, error) {
	// With jitter, messages that were running together when their process crashed do not return together.
	timeout := a.in.config.Timeout
	until := a.due.serverTime().Add(timeout + timeout/4 + upTo(timeout/4))

	ctx, cancel := context.WithTimeout(a.ctx, statementTimeout)
	defer cancel()
	reserved, err := a.in.messages.Reserve(ctx, a.in.executor(), a.due.MessageID, a.due.RunAt, until)
	if reserved {
		a.reservedUntil = until
	}
	return reserved, err
}

// readMessage reports false if the row is gone.
func (a *attempt) readMessage() (bool, error) {
	spareTime := a.in.config.Timeout / 4 // The reservation is at least this much longer than the handler's deadline.
	ctx, cancel := context.WithTimeout(a.ctx, max(statementTimeout, spareTime))
	defer cancel()
	payload, err := a.in.messages.Read(ctx, a.in.executor(), a.due.MessageID)
	if err != nil || payload == nil {
		return false, err
	}
	a.message = Message{
		Source:  a.due.Source,
		ID:      a.due.EventID,
		Header:  store.DecodeMessageHeader(payload.Header),
		Body:    payload.Body,
		Attempt: a.due.Attempts + 1,
		Age:     max(a.due.serverTime().Sub(a.due.ReceivedAt), 0),
	}
	return true, nil
}

// process runs the message's processor in a goroutine of its own, so that no handler can end or keep the worker. The
// deadline rolls back the transaction of one that ignores its context.
func (a *attempt) process() outcome {
	found, err := a.readMessage()
	if err != nil {
		return a.outcomeOf(fmt.Errorf("%w: %w", errUnreadable, err))
	}
	if !found {
		return outcome{deleted: true}
	}
	ctx := context.WithValue(a.ctx, messageKey{}, a.message)
	ctx = failurelog.Omit(ctx, a.due.Key) // The message's row is the record.
	ctx, cancel := context.WithTimeout(ctx, a.in.config.Timeout)
	defer cancel()
	abandon := time.NewTimer(a.in.config.Timeout + abandonDelay)
	defer abandon.Stop()

	// An abandoned handler still holds its key in this process.
	if !a.in.abandoned.waitFor(ctx, a.due.Key) {
		return a.outcomeOf(errAbandoned)
	}
	done := make(chan outcome, 1)
	go a.runProcessor(ctx, done)
	select {
	case result := <-done:
		return result
	case <-abandon.C:
	}

	if a.currentProgress().startedAt.IsZero() {
		return a.outcomeOf(errNotStarted)
	}
	end := a.in.abandoned.begin(a.due.Key)
	go func() {
		<-done
		end()
	}()
	return a.outcomeOf(errAbandoned)
}

// runProcessor sends one outcome, however the processor ends. That includes a panic in a method of its error.
func (a *attempt) runProcessor(ctx context.Context, done chan<- outcome) {
	var result outcome
	returned := false
	defer func() {
		switch panicked := recover(); {
		case panicked != nil:
			result = a.outcomeOf(fmt.Errorf("%w: %s\n\n%s", errPanic, fmt.Sprintf("%.1000v", panicked), debug.Stack()))
		case !returned:
			result = a.outcomeOf(errGoexit)
		}
		done <- result
	}()
	delivered, err := a.in.processorOf(a.due.Source)(a.in.db.WithContext(ctx), a)
	returned = true
	if err == nil {
		result = outcome{deleted: !delivered.Replayed, decision: idempotency.Ack}
		return
	}
	timedOut := ctx.Err() != nil && !a.currentProgress().startedAt.IsZero()
	if timedOut && idempotency.Retryable(err) && !errors.Is(err, idempotency.ErrSkip) {
		err = fmt.Errorf("%w: %w", errTimeout, err)
	}
	result = a.outcomeOf(err)
}

// options returns the application's options for Do. For a message that is too old, it removes any function of WithBefore,
// which would run ahead of the check in start.
func (a *attempt) options(opts []idempotency.Option) []idempotency.Option {
	if a.isTooOld() {
		return append(slices.Clip(opts), idempotency.WithBefore(nil))
	}
	return opts
}

// inTransaction returns the handler to pass to Do. It deletes the row last: if the row were locked while handle runs,
// adding a duplicate would block.
func (a *attempt) inTransaction(handle func(tx *gorm.DB) error) func(tx *gorm.DB) error {
	return func(tx *gorm.DB) error {
		if err := a.start(); err != nil {
			return err
		}
		ctx := tx.Statement.Context
		if err := handle(tx); err != nil {
			causedByDatabase := idempotency.TransientError(ctx, err) != nil
			a.update(func(p *progress) {
				p.databaseFailed = causedByDatabase
				p.handlerFailed = !causedByDatabase
			})
			return err
		}
		return txscope.Write(tx, a.in.delete, nil, func(conn gorm.ConnPool, _ bool) error {
			return a.in.messages.Complete(ctx, store.Executor{Conn: conn, Logger: tx.Logger}, a.due.MessageID, a.due.ReceivedAt)
		})
	}
}

// outsideTransaction runs a call of another service, once the event's key has been found free.
func (a *attempt) outsideTransaction(call func() error) error {
	if err := a.start(); err != nil {
		return err
	}
	err := call()
	a.update(func(p *progress) { p.handlerFailed = err != nil })
	return err
}

// start is called when the event's key is free. That proves that the event is new only if no key can have expired meanwhile.
func (a *attempt) start() error {
	if alreadyStarted := !a.currentProgress().startedAt.IsZero(); alreadyStarted {
		return nil
	}
	if a.isTooOld() {
		return idempotency.Permanent(errTooOld)
	}
	a.update(func(p *progress) { p.startedAt = a.due.serverTime() })
	return nil
}

func (a *attempt) isTooOld() bool { return a.due.serverTime().After(a.safeUntil()) }

// safeUntil returns the time until which the event is certain to have a key, if it has been processed. The stored time is too
// late if the retention has been lowered since it was written.
func (a *attempt) safeUntil() time.Time {
	retention := a.in.retention(a.due.Source)
	dueSince := a.due.RunAt
	if dueSince.Before(a.due.ReceivedAt) { // An operator has moved the message to the front of the queue.
		dueSince = a.due.ReceivedAt
	}
	if forced := a.due.SafeUntil.IsZero(); forced {
		return dueSince.Add(retention)
	}
	storedAt := cmp.Or(a.due.FailedAt, dueSince)
	if current := storedAt.Add(retention); current.Before(a.due.SafeUntil) {
		return current
	}
	return a.due.SafeUntil
}

func (a *attempt) update(change func(*progress)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	change(&a.progress)
}

func (a *attempt) currentProgress() progress {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.progress
}

// outcome is how an attempt has ended. It holds what is needed of an error, whose methods are the application's code.
type outcome struct {
	// deleted reports that the row is gone, normally because the handler's transaction has committed.
	deleted bool

	decision idempotency.Decision

	// blameless reports that the attempt should not count, and inFlight that this is because of another delivery.
	blameless bool
	inFlight  bool

	safeUntil time.Time

	// text is for the column last_error, and reason for the log.
	text   string
	reason string
}

func (a *attempt) outcomeOf(err error) outcome {
	blameless := a.isBlameless(err)
	return outcome{
		decision:  idempotency.Decide(err),
		blameless: blameless,
		inFlight:  blameless && errors.Is(err, idempotency.ErrInFlight),
		safeUntil: a.safeUntilAfter(err),
		text:      storableText(err),
		reason:    a.loggableReason(err),
	}
}

// scheduleAfter returns the message's schedule after the attempt has failed.
func (a *attempt) scheduleAfter(failure outcome) store.Schedule {
	config := a.in.config
	now := a.due.serverTime()
	next := store.Schedule{Attempts: a.due.Attempts + 1, Pauses: a.due.Pauses, SafeUntil: failure.safeUntil}
	switch {
	case failure.decision == idempotency.DeadLetter:
	case failure.blameless && next.Pauses < maxPauses:
		next.Attempts--
		next.Pauses++
		next.RunAt = now.Add(min(config.delayAfter(next.Pauses), longestPauseDelay))
	case next.Attempts < config.MaxAttempts:
		next.RunAt = now.Add(config.delayAfter(next.Attempts))
	}
	return next
}

// isBlameless reports whether an attempt failed because of the inbox's own database, or another delivery of the event.
// Decide cannot tell that from a handler's error: a refused connection to a cache looks like one to the database.
func (a *attempt) isBlameless(err error) bool {
	progress := a.currentProgress()
	switch {
	case errors.Is(err, errNotStarted):
		return true
	case errors.Is(err, errUnreadable):
		return isOutage(err)
	case errors.Is(err, errTimeout), errors.Is(err, idempotency.ErrRefused), progress.handlerFailed:
		return false
	}
	return progress.databaseFailed || idempotency.Transient(err) || idempotency.Decide(err) == idempotency.Pause
}

// safeUntilAfter is safeUntil with what a failed attempt has learned about the key.
func (a *attempt) safeUntilAfter(err error) time.Time {
	retention := a.in.retention(a.due.Source)
	var mismatch *idempotency.DigestMismatchError
	if errors.As(err, &mismatch) && mismatch.Source == a.due.Source && mismatch.EventID == a.due.EventID {
		return a.expiryOfKey(mismatch.ClaimedAt, retention)
	}
	if startedAt := a.currentProgress().startedAt; !startedAt.IsZero() {
		return startedAt.Add(retention)
	}
	return a.safeUntil()
}

// expiryOfKey returns the time until which the key that has rejected the message is certain to exist. It may have been stored
// with a shorter retention than the current one. A key that cannot be read counts as expired.
func (a *attempt) expiryOfKey(claimedAt time.Time, retention time.Duration) time.Time {
	ctx, cancel := context.WithTimeout(a.ctx, statementTimeout)
	defer cancel()
	key, err := idempotency.Lookup(ctx, a.in.db, a.due.Source, a.due.EventID)
	if err != nil {
		a.in.db.Logger.Warn(a.ctx, "inbox: a retry of %v will need --force, because its key could not be read: %v", a.due.Key, err)
		return claimedAt
	}
	expiry := claimedAt.Add(retention)
	if key.ExpiresAt != nil && key.ExpiresAt.Before(expiry) {
		return *key.ExpiresAt
	}
	return expiry
}

func (a *attempt) deleteMessage() error {
	ctx, cancel := context.WithTimeout(a.ctx, statementTimeout)
	defer cancel()
	return a.in.messages.Delete(ctx, a.in.executor(), a.due.MessageID)
}

// reschedule stores and logs a failure, unless the message has been processed or another worker has taken it.
func (a *attempt) reschedule(next store.Schedule, failure outcome) error {
	ctx, cancel := context.WithTimeout(a.ctx, statementTimeout)
	defer cancel()
	changed, err := a.in.messages.Reschedule(ctx, a.in.executor(), a.due.MessageID, a.reservedUntil, next, failure.text)
	if changed {
		a.logFailure(next, failure)
	}
	return err
}

// storableText returns the text of an error, in a form that every database accepts.
func storableText(err error) string {
	text := fmt.Sprint(err) // Unlike err.Error, it survives a method that panics.
	if len(text) > maxErrorBytes {
		text = text[:maxErrorBytes-len(truncationMark)] + truncationMark
	}
	return strings.ReplaceAll(strings.ToValidUTF8(text, "?"), "\x00", "?")
}

func (a *attempt) logFailure(next store.Schedule, failure outcome) {
	log := a.in.db.Logger
	reason := failure.reason
	if next.RunAt.IsZero() {
		log.Error(a.ctx, "inbox: %v is a dead letter after attempt %d: %s; run \"idempotency list --dead\"", a.due.Key, next.Attempts, reason)
		return
	}
	delay := max(next.RunAt.Sub(a.due.serverTime()), 0).Round(time.Millisecond)
	switch {
	case next.Attempts > a.due.Attempts:
		log.Warn(a.ctx, "inbox: %v failed in attempt %d of %d, and is retried in %v: %s; run \"idempotency list --pending\"",
			a.due.Key, next.Attempts, a.in.config.MaxAttempts, delay, reason)
	case failure.inFlight:
		log.Info(a.ctx, "inbox: %v is in flight, and is retried in %v", a.due.Key, delay)
	default:
		log.Warn(a.ctx, "inbox: %v is retried in %v, without using up an attempt: %s", a.due.Key, delay, reason)
	}
}

// loggableErrors have fixed texts. The more specific ones come first.
var loggableErrors = []error{
	errUnfinished,
	errAbandoned,
	errTimeout,
	errUnreadable,
	errPanic,
	errGoexit,
	errTooOld,
	errRecordCancelled,
	idempotency.ErrHandlerTimeout,
	idempotency.ErrDigestMismatch,
	idempotency.ErrInFlight,
	idempotency.ErrOutcomeUnknown,
	idempotency.ErrRefused,
	idempotency.ErrReentrant,
	idempotency.ErrSchema,
	idempotency.ErrInvalidConfig,
	idempotency.ErrUnsupported,
	store.ErrIgnoredFailure,
	webhook.ErrBody,
}

// loggableReason describes a failure without the text of the application's error, which may quote the payload.
func (a *attempt) loggableReason(err error) string {
	for _, known := range loggableErrors {
		if errors.Is(err, known) {
			return strings.TrimPrefix(known.Error(), "idempotency: ")
		}
	}
	if reason := a.in.keys.Failures().Reason(err); reason != "" {
		return "database error: " + reason
	}
	if a.isBlameless(err) {
		return "the database was unavailable"
	}
	return "the handler returned an error"
}
