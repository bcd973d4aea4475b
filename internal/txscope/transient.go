package txscope

import (
	"reflect"
	"slices"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// failedStatements lists the statements of a handler that failed transiently and have not succeeded since.
// If the delivery committed, every redelivery would be a replay, and those statements would never run.
type failedStatements struct {
	mu   sync.Mutex
	list []failedStatement
}

type failedStatement struct {
	query string
	// identity holds the arguments that a retry must repeat.
	identity []any
	// site replaces query and identity for a write whose context had ended: see expired.go.
	site string
	// restarted reports that a transaction has begun at site since the failure.
	restarted bool
	// retryTx is that transaction, if it is known.
	retryTx *sharedtx.Subtx

	err error
	// bytes is the approximate size of the statement and its arguments.
	bytes int
	// probe reports that the statement tested a lock with NOWAIT, so the handler expected the failure.
	probe bool
	// interruptedRead reports that a read timed out. The handler may do without its result.
	interruptedRead bool
}

// recordFailure records a statement's error with this handler and the enclosing ones, if a redelivery may succeed. It
// passes the other errors to recordFailedWrite.
func (s *Scope) recordFailure(statement sharedtx.Statement, err error) {
	transient := s.Store.IsTransient(err)
	if !transient && !s.Store.IsInterrupted(err) {
		s.recordFailedWrite(statement, err)
		return
	}
	interruptedRead := !transient && s.Store.Syntax().IsRead(statement.Query)
	lockTimeout := s.Store.IsLockTimeout(err)
	first := s
	if s.Tx == nil { // The statement is the claim of a joined call.
		if lockTimeout { // The call reports ErrInFlight.
			return
		}
		first = s.Outer()
	}
	for scope := first; scope != nil; scope = scope.Outer() {
		scope.findings.failed.add(failedStatement{
			query:    statement.Query,
			identity: identityOf(statement.Query, statement.Args, scope.started),
			err:      errtree.Unhide(err),
			bytes:    sizeOf(statement),
			probe:    lockTimeout && sqltext.IsLockProbe(statement.Query),

			interruptedRead: interruptedRead,
		})
	}
}

// recordSuccess forgets the failures that a successful statement has retried.
//
// A retry has the same SQL and the same identity. An INSERT with a new random ID is therefore not recognized, nor is an
// UPDATE with a new version number in its WHERE clause, and the delivery rolls back.
// docs/reference/transactions.md#ignored-errors has the cases in which a match is wrong.
func (s *Scope) recordSuccess(statement sharedtx.Statement) {
	s.forgetExpiredWrites(statement)
	sameQuery := func(failed failedStatement) bool { return failed.query == statement.Query }
	for scope := s; scope != nil; scope = scope.Outer() {
		if scope.MultipleEvents || scope.findings.failed.find(sameQuery) == nil {
			continue
		}
		retried := identityOf(statement.Query, statement.Args, scope.started)
		scope.findings.failed.remove(func(failed failedStatement) bool {
			return sameQuery(failed) && reflect.DeepEqual(failed.identity, retried)
		})
	}
}

// TransientError returns the transient error of a statement that the handler has not retried successfully, or nil.
func (s *Scope) TransientError() error {
	if err := s.Subtx.Transaction().LockCycleError(); err != nil {
		return err
	}
	return s.findings.failed.find(func(failed failedStatement) bool { return s.Store.IsTransient(failed.err) })
}

// sizeOf returns the approximate number of bytes that a statement sends.
func sizeOf(statement sharedtx.Statement) int {
	size := len(statement.Query)
	for _, arg := range statement.Args {
		if text, isText := valueOf(arg).(string); isText {
			size += len(text)
		}
	}
	return size
}

// largestLost returns the size of the largest statement whose error has not come from the server.
func (f *failedStatements) largestLost(database store.Dialect) (bytes int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, failed := range f.list {
		if !database.IsFromServer(failed.err) {
			bytes = max(bytes, failed.bytes)
		}
	}
	return bytes
}

func (f *failedStatements) add(failed failedStatement) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.list = append(f.list, failed)
}

func (f *failedStatements) update(change func(*failedStatement)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for i := range f.list {
		change(&f.list[i])
	}
}

func (f *failedStatements) remove(matches func(failedStatement) bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.list = slices.DeleteFunc(f.list, matches)
}

// find returns the error of the latest matching statement, or nil.
func (f *failedStatements) find(matches func(failedStatement) bool) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, failed := range slices.Backward(f.list) {
		if matches(failed) {
			return failed.err
		}
	}
	return nil
}
