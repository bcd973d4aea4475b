package sharedtx

import (
	"context"
	"errors"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
)

// This file keeps a nested read-only transaction from writing. It acts on each statement that may write, because other handles
// can write between two of them.
//
// PostgreSQL decides itself, inside a read-only savepoint. The other databases have no such savepoint. There, an evident write
// is rejected, and any other statement is rolled back once it has run, which keeps its variables.
//
// The methods require the connection lock.

// The release of the savepoint ends the read-only mode, and keeps settings and cursors.
const (
	beginReadOnly = "SAVEPOINT idempotency_read_only; SET TRANSACTION READ ONLY"
	endReadOnly   = "RELEASE SAVEPOINT idempotency_read_only"
)

var errWriteInReadOnly = errors.New("idempotency: cannot write in a read-only transaction")

// isReadOnly reports whether s belongs to a transaction that was begun as read-only.
func (s *Subtx) isReadOnly() bool { return s.logicalTx().readOnly }

// checkReadOnly returns an error if s must not send query, and the server would not say so.
func (s *Subtx) checkReadOnly(query string) error {
	if !s.isReadOnly() {
		return nil
	}
	t := s.t
	syntax := t.Dialect.Syntax()
	serverDecides := t.Traits.ErrorAbortsTx && !mocked.Is(t.Pool)
	isDo := syntax.HidesErrors(query)
	if serverDecides || isDo || syntax.LeavesData(query) || sqltext.IsLockingRead(query) {
		return nil
	}
	return errWriteInReadOnly
}

// beginReadOnlyStatement must precede a statement of a read-only transaction that may write.
func (t *Transaction) beginReadOnlyStatement(ctx context.Context) error {
	if !t.Traits.ErrorAbortsTx {
		return nil
	}
	return t.execControl(ctx, nil, beginReadOnly)
}

// endReadOnlyStatement must follow that statement, unless the server has rejected it.
func (t *Transaction) endReadOnlyStatement() {
	if !t.Traits.ErrorAbortsTx {
		t.rollbackTo(len(t.savepoints.stack) - 1)
		return
	}
	_ = t.execControl(context.Background(), nil, endReadOnly) // A failure makes the transaction rollback-only.
}

// explainReadOnly returns the error to report for a statement of s. PostgreSQL's code for a write in a read-only transaction
// would otherwise be taken for a failover, and retried.
func (s *Subtx) explainReadOnly(err error) error {
	serverErr, isFromServer := errors.AsType[sqlStateError](err)
	if isFromServer && serverErr.SQLState() == "25006" && s.isReadOnly() {
		return readOnlyError{message: err.Error()}
	}
	return err
}

// sqlStateError is an error of one of PostgreSQL's drivers.
type sqlStateError interface {
	error
	SQLState() string
}

// readOnlyError is the server's rejection of a write in a nested read-only transaction.
type readOnlyError struct{ message string }

func (e readOnlyError) Error() string { return e.message }

// SQLState returns the class of the server's code, invalid_transaction_state.
func (readOnlyError) SQLState() string { return "25000" }
