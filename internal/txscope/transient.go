package txscope

import (
	"database/sql"
	"database/sql/driver"
	"fmt"
	"slices"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/errtree"
)

// failedStatements lists the statements of a handler that failed transiently. If the delivery committed, every redelivery
// would be a replay, and those statements would never run.
//
// A later success removes no entry, because nothing distinguishes a retry from a similar statement with another purpose.
type failedStatements struct {
	mu   sync.Mutex
	list []failedStatement
}

type failedStatement struct {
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
			err:             errtree.Unhide(err),
			bytes:           sizeOf(statement),
			probe:           lockTimeout && sqltext.IsLockProbe(statement.Query),
			interruptedRead: interruptedRead,
		})
	}
}

// TransientError returns the latest transient error of the handler's statements, or nil.
func (s *Scope) TransientError() error {
	return s.findings.failed.find(func(failed failedStatement) bool { return s.Store.IsTransient(failed.err) })
}

// sizeOf returns the approximate number of bytes that a statement sends.
func sizeOf(statement sharedtx.Statement) int {
	size := len(statement.Query)
	for _, arg := range statement.Args {
		if named, isNamed := arg.(sql.NamedArg); isNamed {
			arg = named.Value
		}
		value, _ := driver.DefaultParameterConverter.ConvertValue(arg)
		switch value := value.(type) {
		case string:
			size += len(value)
		case []byte:
			size += len(value)
		case nil: // The argument is NULL, or only the driver knows its type.
			size += len(fmt.Sprint(arg))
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
