package idempotency

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/failurelog"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A failed delivery leaves no key, so it is recorded in the failures table after the rollback: see docs/tickets.md.
// Recording never changes the result of a call.

// recordFailure adds a failed delivery to those that flushFailures writes for this call. It does no I/O.
func (c *call) recordFailure(key store.Key, outcome delivery.Outcome, err error) {
	// The outcome of an event in flight depends on the delivery that holds its key.
	if err == nil || errors.Is(err, ErrSkip) || outcome == delivery.InFlight {
		return
	}
	list := c.store.Failures()
	if list == nil || !c.ownsOutcome() || validateKey(key) != nil {
		return
	}
	mismatched := outcome == delivery.Mismatch
	claimed := c.tx != nil
	at := c.Began
	if mismatched {
		at = time.Now() // It must be later than the claim, for which this call may have waited.
	}
	c.failures = append(c.failures, store.Failure{
		Key:        key,
		Times:      1,
		First:      at,
		Last:       at,
		Reason:     reasonOf(list, err),
		KeyChecked: claimed || mismatched,
	})
}

// ownsOutcome reports whether the call is a standalone delivery. The outcome of a call inside an existing transaction
// depends on that transaction.
func (c *call) ownsOutcome() bool {
	misplaced := c.Store == nil && c.ctx.Err() == nil
	inTransaction := c.joined() || gormconn.InTransaction(gormconn.ConnOf(c.db))
	return !c.ReadOnly && !misplaced && !inTransaction
}

// flushFailures queues the failures recorded on this call, and waits up to a second for them to be written. The call
// must have released its connection.
func (c *call) flushFailures() {
	if len(c.failures) == 0 {
		return
	}
	c.plugin.failures.Submit(WithoutScope(c.ctx), failurelog.Report{
		Table:    c.store.Failures(),
		Conn:     gormconn.ConnOf(c.db),
		Logger:   c.db.Logger,
		Failures: c.failures,
	})
	c.failures = nil
}

// sweepFailures deletes expired and resolved failures. It deletes all of them, because a resolved failure would be
// listed again once its key is swept. Errors are only logged.
func (s *Sweeper) sweepFailures(ctx context.Context) {
	list := s.store.Failures()
	if list == nil {
		return
	}
	var err error
	for more := true; more && err == nil; {
		err = s.plugin.withTx(ctx, s.db, store.ReadWrite, func(_ store.Store, e store.Executor) (err error) {
			more, err = list.SweepFailures(ctx, e.Conn, s.plugin.config.Retention)
			return err
		})
	}
	if err != nil && ctx.Err() == nil && !list.IsTableInaccessible(err) {
		s.db.Logger.Warn(ctx, "idempotency: sweep the events that failed: %v", err)
	}
}

// reasonOf says why a delivery failed, without any text that may quote a payload. It uses only the names in a database
// error, and only known texts of other errors.
func reasonOf(list store.FailureLog, err error) string {
	if errors.Is(err, store.ErrHandlerTimeout) { // The handler's own error is only a consequence.
		return "the handler exceeded Config.HandlerTimeout"
	}
	var explained interface{ Reason() string }
	if errors.As(err, &explained) {
		storable := strings.ReplaceAll(strings.ToValidUTF8(explained.Reason(), ""), "\x00", "")
		return fmt.Sprintf("%.200s", storable)
	}
	if errors.Is(err, ErrDigestMismatch) {
		return store.MismatchReason
	}
	for _, known := range []error{
		ErrInvalidResponse, ErrResponseTooLarge, ErrAlreadyResponded, ErrRefused, ErrReentrant, ErrSchema, ErrOutcomeUnknown, errAbandoned,
	} {
		if errors.Is(err, known) {
			return strings.TrimPrefix(known.Error(), "idempotency: ")
		}
	}
	if reason := list.Reason(err); reason != "" {
		return "the database refused a statement: " + reason
	}
	for _, known := range []error{
		gorm.ErrRecordNotFound, gorm.ErrDuplicatedKey, gorm.ErrForeignKeyViolated, gorm.ErrCheckConstraintViolated, sql.ErrNoRows,
		context.Canceled, context.DeadlineExceeded,
	} {
		if errors.Is(err, known) {
			return known.Error()
		}
	}
	return typeOf(err) + ", whose text is not stored; implement Reason() string to show it"
}

// typeOf is the type of the first error that is more than a text.
func typeOf(err error) string {
	var service serviceError
	if errors.As(err, &service) {
		err = service.error
	}
	for ; err != nil; err = errors.Unwrap(err) {
		if name := fmt.Sprintf("%T", err); !strings.HasPrefix(name, "*errors.") && !strings.HasPrefix(name, "*fmt.") {
			return "a " + name
		}
	}
	return "an error"
}
