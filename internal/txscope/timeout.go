package txscope

import (
	"context"
	"errors"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// timeout rolls a transaction back at a deadline, without waiting for its handler to return.
type timeout struct {
	deadline time.Time
	timer    *time.Timer
	cancel   context.CancelFunc
	// abort runs once. Concurrent callers wait for it.
	abort func()
}

// startTimeout applies Scope.Timeout, and returns the context for the handler.
func (s *Scope) startTimeout(ctx context.Context) context.Context {
	t := &timeout{deadline: s.started.Add(s.Timeout)}
	ctx, t.cancel = context.WithDeadlineCause(ctx, t.deadline, store.ErrHandlerTimeout)
	t.abort = sync.OnceFunc(func() {
		s.Subtx.Transaction().Abort(store.ErrHandlerTimeout)
		s.outermost().ownLocks.End()
		s.outermost().Owner.LeaveQueue()
	})
	t.timer = time.AfterFunc(s.Timeout, t.abort)
	s.timeout = t
	return ctx
}

// stopTimeout reports whether this handler, or another one in its transaction, has timed out.
func (s *Scope) stopTimeout() (expired bool) {
	if t := s.timeout; t != nil {
		t.timer.Stop()
		if !time.Now().Before(t.deadline) {
			t.abort()
		}
	}
	return errors.Is(s.Subtx.Transaction().RollbackCause(), store.ErrHandlerTimeout)
}

// StatementDeadline implements sharedtx.Supervisor. A rollback waits for running statements, so the timeout must also
// interrupt those that do not have the handler's context.
func (s *Scope) StatementDeadline() (earliest time.Time) {
	for ; s != nil; s = s.Outer() {
		if s.timeout == nil || s.Returned() {
			continue
		}
		if earliest.IsZero() || s.timeout.deadline.Before(earliest) {
			earliest = s.timeout.deadline
		}
	}
	return earliest
}

// escapesTimeout reports whether the context of a statement would let it run past the timeout of s, which may be nil.
func escapesTimeout(s *Scope, db *gorm.DB) bool {
	if s == nil || s.timeout == nil {
		return false
	}
	deadline, limited := db.Statement.Context.Deadline()
	return !limited || deadline.After(s.timeout.deadline)
}
