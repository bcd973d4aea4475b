package idempotency

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// A delivery that failed has left nothing. So that people find its event all the same, a row of another table says so:
// see docs/tickets.md. It is written after the rollback, and nothing depends on it.

const (
	// failureTime is how long a delivery that failed may wait until its row is written.
	failureTime = time.Second

	// failureWriters is how many deliveries of a process write at the same time. What fails meanwhile is not written.
	failureWriters = 2

	// failureTrim is how many rows a process writes before it looks whether there are too many.
	failureTrim = 1000
)

// failures are the writers of a plugin.
type failures struct {
	writing atomic.Int32
	written atomic.Int64
	warned  atomic.Bool
}

// recordFailure writes that a standalone delivery has failed with err. What becomes of a joined one is up to the
// caller's transaction, and what becomes of one that is in flight to the delivery that holds the key.
func (c *call) recordFailure(key store.Key, outcome delivery.Outcome, err error) {
	misplaced := c.Store == nil && c.ctx.Err() == nil
	list, kept := c.on.(failureList)
	if !kept || err == nil || errors.Is(err, ErrSkip) || c.asks || c.joined() || misplaced || outcome == delivery.InFlight {
		return
	}
	f := &c.plugin.failures
	defer f.writing.Add(-1)
	if f.writing.Add(1) > failureWriters {
		return
	}
	ctx, cancel := context.WithTimeout(WithoutScope(context.WithoutCancel(c.ctx)), failureTime)
	defer cancel()
	conn, age := gormconn.Of(c.db), time.Since(c.Began) // nobody else had the key then
	if outcome == delivery.Mismatch {
		age = 0
	}
	failed := list.WriteFailure(ctx, conn, key, reasonOf(list, err), age)
	if failed == nil && f.written.Add(1)%failureTrim == 0 {
		failed = list.TrimFailures(ctx, conn)
	}
	if list.OutOfReach(failed) && !f.warned.Swap(true) {
		c.db.Logger.Warn(ctx, "idempotency: events that fail are not listed: %v; run the migrations, and grant the rights of docs/migrations.md", failed)
	}
}

// sweepFailures deletes rows that nobody asks for any more. An error is for the log: no key depends on it.
func (s *Sweeper) sweepFailures(ctx context.Context) {
	list, kept := s.on.(failureList)
	if !kept {
		return
	}
	err := s.plugin.together(ctx, s.db, false, func(_ database, e store.Executor) error {
		return list.SweepFailures(ctx, e.Conn, s.plugin.config.Retention)
	})
	if err != nil && ctx.Err() == nil && !list.OutOfReach(err) {
		s.db.Logger.Warn(ctx, "idempotency: sweep the events that failed: %v", err)
	}
}

// reasonOf says why a delivery failed, without what a payload may have put into the text: that stays in the log. Of the
// database's errors it takes names alone, and of others those texts that are known.
func reasonOf(list failureList, err error) string {
	var explained interface{ Reason() string }
	if errors.As(err, &explained) {
		return fmt.Sprintf("%.200s", strings.ToValidUTF8(explained.Reason(), ""))
	}
	for _, known := range []error{
		ErrDigestMismatch, ErrInvalidResponse, ErrResponseTooLarge, ErrAlreadyResponded, ErrRefused, ErrReentrant, ErrSchema, ErrOutcomeUnknown, errAbandoned,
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
	return typeOf(err) + ", whose text is in the log"
}

// typeOf is the type of the first error that is more than a text.
func typeOf(err error) string {
	for ; err != nil; err = errors.Unwrap(err) {
		if name := fmt.Sprintf("%T", err); !strings.HasPrefix(name, "*errors.") && !strings.HasPrefix(name, "*fmt.") {
			return "a " + name
		}
	}
	return "an error"
}
