package sharedtx

import (
	"context"
	"errors"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// This file keeps a nested read-only transaction from writing. It acts on each statement that may write, because other handles
// can write between two of them.
//
// With store.Traits.ReadOnly, the server decides. Otherwise an evident write is rejected, and any other statement is rolled back
// once it has run, which keeps its variables.
//
// The methods require the connection lock.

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
	serverDecides := t.Traits.ReadOnly != nil
	isDo := syntax.HidesErrors(query)
	if serverDecides || isDo || syntax.LeavesData(query) || sqltext.IsLockingRead(query) {
		return nil
	}
	return errWriteInReadOnly
}

// beginReadOnlyStatement must precede a statement of a read-only transaction that may write.
func (t *Transaction) beginReadOnlyStatement(ctx context.Context) error {
	if t.Traits.ReadOnly == nil {
		return nil
	}
	return t.execControl(ctx, nil, t.Traits.ReadOnly.Begin)
}

// endReadOnlyStatement must follow that statement, unless the server has rejected it.
func (t *Transaction) endReadOnlyStatement() {
	if t.Traits.ReadOnly == nil {
		t.rollbackTo(len(t.savepoints.stack) - 1)
		return
	}
	_ = t.execControl(context.Background(), nil, t.Traits.ReadOnly.End) // A failure makes the transaction rollback-only.
}

// explainReadOnly returns the error to report for a statement of s.
func (s *Subtx) explainReadOnly(err error) error {
	if explain := s.t.Traits.ExplainReadOnly; explain != nil && s.isReadOnly() {
		return explain(err)
	}
	return err
}
