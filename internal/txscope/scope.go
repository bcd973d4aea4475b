// Package txscope finds the handler that a statement belongs to, so that code which has a *gorm.DB of its own works in
// the handler's transaction.
//
//   - route.go decides whose transaction a statement belongs to. Read it first. refuse.go has what a handler must not
//     do.
//   - A Scope (scope.go) is a call of Do, with its handler. running.go knows all that run, and goroutine.go which one a
//     goroutine runs.
//   - pool.go does for BEGIN what GORM has no hook for.
//   - inherited.go decides about goroutines that a handler started, and late.go about writes after it has failed.
//   - transient.go and expired.go keep an ignored transient error from being committed.
//   - lock.go holds the application's mutexes, and timeout.go limits a handler's time.
package txscope

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope/applock"
	"github.com/gorm-idempotency/idempotency/internal/txscope/lineage"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// Scope is a call of Do: Around is where the call is made, and Part is what its handler does. It is also the handler's
// context.
type Scope struct {
	context.Context

	Owner              Owner
	Key                Key
	Dialect            store.Dialect
	AllowForeignWrites bool // the handler may write to other databases

	// ContextOnly means that statements never find the handler by their goroutine.
	ContextOnly bool
	// Timeout limits the handler's time, unless it is 0.
	Timeout time.Duration
	// WatchLockingReads enables MadeLockingRead.
	WatchLockingReads bool
	// MultipleEvents means that no statement counts as the retry of an earlier one: it may be for another event.
	MultipleEvents bool
	// CallerErr returns the error of the caller's context. It is nil unless the handler's context outlasts that.
	CallerErr func() error

	Conn       gorm.ConnPool   // what the call's handle runs on
	Parent     *sharedtx.Subtx // the transaction or the handler that the call is made in; nil: the call is standalone
	Standalone transaction     // of a standalone call; its Conn is set once it has begun
	Subtx      *sharedtx.Subtx // what the handler does
	Tx         *gorm.DB        // the handler's handle

	resumeLabels   func()       // to where the call's goroutine was started, or nil
	extraKeys      []Key        // that the handler holds, if it is for several events
	viaOtherHandle bool         // the call was made by another handle than that of Around
	callerTx       *transaction // the transaction of Around, if the caller has begun it outside of any handler

	handler   func(*gorm.DB) error
	stackID   int                   // by which the stack of the handler's goroutine names the scope; 0: no handler has run
	returned  atomic.Bool           // the handler has returned
	txOpen    sync.WaitGroup        // done once the transaction, or the handler's part of it, has ended
	rejection atomic.Pointer[error] // of the first statement that the library kept from running

	started     time.Time
	timeout     *timeout
	rolledBack  atomic.Bool
	lockingRead atomic.Bool
	failed      failedStatements

	// callerCtx is the context that the handler's context was derived from.
	callerCtx       context.Context
	callerOrigin    lineage.Origin
	lineages        []lineage.Lineage
	lineagesOnce    sync.Once
	inheritedWrites writeSites

	callerGoroutine  int
	criticalSections atomic.Int32
	ownLocks         applock.Transaction
}

// Owner is what a scope has to know of its call.
type Owner interface {
	// RejectionError is what the user is told of a statement that did not run.
	RejectionError(operation, table, reason string) error

	// LeaveQueue lets other deliveries of the event proceed, although the handler has not returned.
	LeaveQueue()

	// WarnAmbiguousWrite reports the line of a write that runs outside the transaction, and may have been meant to join it.
	WarnAmbiguousWrite(line string)
}

// StatementDone implements sharedtx.Supervisor.
func (s *Scope) StatementDone(ctx context.Context, statement sharedtx.Statement, err error) {
	if err != nil {
		s.recordFailure(statement, err)
		return
	}
	s.recordSuccess(statement)
	if s.Tx == nil { // The statement is the claim of a joined call.
		return
	}
	s.recordInheritedWrite(ctx, statement)
	if outermost := s.outermost(); outermost.WatchLockingReads && sqltext.IsLockingRead(statement.Query) {
		outermost.lockingRead.Store(true)
	}
}

// MadeLockingRead reports whether the handler, or one inside it, has locked rows with a SELECT.
func (s *Scope) MadeLockingRead() bool { return s.lockingRead.Load() }

// Key is a key, and the table that it is in.
type Key struct {
	Table string
	store.Key
}

// scopeKey is the key of the scope in a handler's context.
type scopeKey struct{}

// Value implements context.Context.
func (s *Scope) Value(key any) any {
	if key == (scopeKey{}) {
		return s
	}
	return s.Context.Value(key)
}

// Detach is a context that belongs to no handler.
func Detach(ctx context.Context) context.Context {
	return context.WithValue(ctx, scopeKey{}, (*Scope)(nil))
}

// OwnerOf is the scope of the handler that a part of a transaction belongs to, or nil.
func OwnerOf(part *sharedtx.Subtx) *Scope {
	if part == nil {
		return nil
	}
	s, _ := part.Owner.(*Scope)
	return s
}

// Database is the handler's. What runs before the transaction has none, so that its writes are refused.
func (s *Scope) Database() gorm.ConnPool {
	if s.Tx == nil {
		return nil // the transaction has not begun
	}
	return gormconn.PoolOf(s.Tx)
}

// Outer is the scope of the handler in whose transaction this one runs, as far as the library knows.
func (s *Scope) Outer() *Scope { return OwnerOf(s.Subtx.Parent()) }

// outermost returns the first handler of the transaction.
func (s *Scope) outermost() *Scope {
	for s.Outer() != nil {
		s = s.Outer()
	}
	return s
}

// ErrHeld: a handler in the same transaction holds the key. PostgreSQL would not say so: a transaction may take its own
// lock again, and sees its own row.
var ErrReentrant = errors.New("the key is held")

// ElsewhereError: the call is made in a handler, and on another database or transaction than the handler's.
type ForeignCallError struct{ Handler *Scope }

func (*ForeignCallError) Error() string { return "another database or transaction" }

// Enter finds out where the call is made, and takes the key there, until Leave. After an error there is nothing to
// leave.
func (s *Scope) Enter(db *gorm.DB) (err error) {
	s.Conn = gormconn.ConnOf(db)
	if _, pool := s.Conn.(*sql.DB); pool && Idle() {
		return nil
	}
	if err := gormconn.CheckComparable(s.Conn); err != nil {
		return err
	}
	started := inheritedFromGoroutine(db.Statement.Context)
	if started && !gormconn.InTransaction(s.Conn) { // a delivery has a key, and stands for itself
		err := ReserveConn(s.Conn)
		if err == nil {
			s.resumeLabels = sharedtx.Suspend()
		}
		return err
	}
	part, handler := Find(db)
	if part == nil && handler == nil && !gormconn.InTransaction(s.Conn) {
		return ReserveConn(s.Conn)
	}
	if from := FromContext(db.Statement.Context); from != nil && !started && (part == nil || part.Transaction() != from.Subtx.Transaction()) {
		return &ForeignCallError{from}
	}
	if part == nil || part.Transaction().Conn == s.Conn {
		s.callerTx = running.acquireTx(s.Conn, s.Dialect)
		part = s.callerTx.Root()
	}
	s.Parent, s.viaOtherHandle = part, !gormconn.InTransaction(s.Conn)
	if !s.viaOtherHandle {
		s.Parent = innermost(db.Statement.Context, part)
	}
	if !lockKey(part, s.Key) {
		return errors.Join(ErrReentrant, s.releaseCallerTx())
	}
	return nil
}

// Hold takes another key, for a handler of several events, until Leave. It returns false if a handler in the same
// transaction holds it.
func (s *Scope) Hold(key Key) bool {
	if s.Parent == nil {
		s.Standalone.keys.Store(key, true)
		return true
	}
	if !lockKey(s.Parent, key) {
		return false
	}
	s.extraKeys = append(s.extraKeys, key)
	return true
}

// Begin begins the handler's work in the transaction around the call.
func (s *Scope) Begin() (tx *sql.Tx, err error) {
	s.Subtx, tx, err = s.Parent.Begin(s, s.viaOtherHandle)
	return tx, err
}

// Run runs the handler, and says why one that returned no error has failed all the same.
func (s *Scope) Run(ctx context.Context, tx *gorm.DB, handler func(*gorm.DB) error) error {
	if s.Subtx == nil {
		s.Standalone.Dialect = s.Dialect
		s.Subtx = s.Standalone.Root()
		s.Subtx.Owner = s
	}
	s.Subtx.SkipLabels = s.ContextOnly
	if tx != nil && !s.Dialect.ErrorAbortsTx() { // each error has to be seen: it may have ended the transaction
		own, err := s.Subtx.Tx()
		if err != nil {
			return err
		}
		tx.Statement.ConnPool = own
	}
	s.Tx = tx
	s.handler = handler
	s.callerCtx = ctx
	s.started = time.Now()
	s.recordCallerGoroutine()
	if !s.ContextOnly {
		s.callerOrigin = lineage.CurrentOrigin()
	}
	if s.Timeout > 0 {
		ctx = s.startTimeout(ctx)
		defer s.timeout.timer.Stop() // The handler may panic.
	}
	s.Context = s.Subtx.Enter(ctx)
	defer s.Subtx.Leave()
	running.add(s)
	err := runWithStackID(s.stackID, s)
	if err == nil {
		err = s.Subtx.End()
	}
	if s.stopTimeout() {
		return store.ErrHandlerTimeout // The handler's error is a consequence, and may look like a lost connection.
	}
	if err != nil {
		return err
	}
	s.returned.Store(true)
	if refused := s.rejection.Load(); refused != nil {
		return fmt.Errorf("idempotency: the handler went on after a statement that was refused: %w", *refused)
	}
	if ignored := s.ignoredError(); ignored != nil {
		return fmt.Errorf("idempotency: the handler ignored a transient database error and was rolled back; retry the delivery: %w", ignored)
	}
	return nil
}

// RunBefore runs what must not sit in the handler's transaction, before that begins.
func (s *Scope) RunBefore(ctx context.Context, fn func(context.Context) error) error {
	before := &Scope{Owner: s.Owner, Key: s.Key, Dialect: s.Dialect, AllowForeignWrites: s.AllowForeignWrites, ContextOnly: s.ContextOnly}
	defer before.end(true)
	return before.Run(ctx, nil, func(*gorm.DB) error { return fn(before) })
}

// Reject notes that a statement did not run, and says so. The delivery fails then, whatever the handler makes of the
// error: it may log it and return nil, and the key would be committed without the effect.
func (s *Scope) Reject(operation, table, reason string) error {
	err := s.Owner.RejectionError(operation, table, reason)
	s.rejection.CompareAndSwap(nil, &err)
	return err
}

// Returned reports whether the handler has.
func (s *Scope) Returned() bool { return s.returned.Load() }

// waitIfEnding reports whether the scope has ended. Between the handler's return and the end of the transaction it waits: a
// goroutine that the handler left behind writes either in the transaction, or after it.
func (s *Scope) waitIfEnding() bool {
	if !s.returned.Load() {
		return false
	}
	s.txOpen.Wait()
	return true
}

// Leave ends the scope, of which kept says whether its handler took effect. It is called once the transaction has
// ended: until then the handler's goroutines can still write. An error says why the caller's transaction could not be
// kept, and was rolled back.
func (s *Scope) Leave(kept bool) error {
	if s.resumeLabels != nil {
		defer s.resumeLabels()
	}
	s.end(kept)
	if s.Parent == nil {
		if _, pool := s.Conn.(*sql.DB); !pool {
			ReleaseConn(s.Conn)
		}
		return nil
	}
	for _, key := range append(s.extraKeys, s.Key) {
		unlockKey(s.Parent, key)
	}
	return s.releaseCallerTx()
}

// end says that the handler's transaction is over, if a handler has run.
func (s *Scope) end(kept bool) {
	if s.stackID == 0 {
		return
	}
	if kept {
		s.propagateInheritedWrites()
		s.Subtx.Finish(nil)
		s.failOnLaterRollback()
	} else {
		defer s.logDiscardedWrites() // Last, because a logger may use the database.
		s.rolledBack.Store(true)
		s.Subtx.Finish(s.asFailed())
	}
	s.ownLocks.End()
	if s.timeout != nil {
		s.timeout.cancel()
	}
	running.remove(s)
	s.handler = nil // whoever keeps the handler's context keeps the scope
	s.Subtx.Close()
	s.returned.Store(true)
	s.txOpen.Done()
}

// releaseCallerTx ends the use of a transaction that the caller has begun.
func (s *Scope) releaseCallerTx() error {
	if s.callerTx == nil || !running.releaseTx(s.callerTx) {
		return nil
	}
	s.callerTx.Root().Close()
	lost := s.callerTx.RollbackCause()
	if lost != nil {
		_ = s.Conn.(gorm.TxCommitter).Rollback()
	}
	return lost
}
