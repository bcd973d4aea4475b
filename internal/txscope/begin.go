package txscope

import (
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// GORM's Begin fails on a transaction, such as a handler's tx. The handle that it returns has gorm.ErrInvalidTransaction, so
// GORM skips its statements. But that handle keeps its connection. If that is the caller's transaction, its Commit would
// commit the key without them.
//
// GORM has no callback for Begin or Commit. The first statement on such a handle is the only chance to intervene.

// BeginRemedy tells the user how to fix a call of Begin on a transaction.
const BeginRemedy = "use Transaction instead of Begin and Commit, or give that code gormDB.WithContext(tx.Statement.Context) instead of tx"

const reasonFailedBegin = "its handle comes from a Begin that failed, because the handler's tx is already a transaction; " + BeginRemedy

// AbortAfterFailedBegin makes the delivery fail if db is the result of a failed Begin in a handler's transaction, and rolls that
// transaction back if db could commit it. It returns the error of db, with any such rejection. It must be called before any model's hook.
func AbortAfterFailedBegin(db *gorm.DB, operation string) error {
	conn := gormconn.ConnOf(db)
	if !hasInvalidTransactionError(db) || !gormconn.InTransaction(conn) {
		return db.Error
	}
	s := ownerOfStatement(db)
	if s == nil || s.HookReportedInvalidTransaction() {
		return db.Error
	}
	rejection := s.Reject(operation, tableOf(db), reasonFailedBegin)

	// sharedtx refuses a Commit on its own handles. Only an earlier rollback stops one on the database's transaction.
	if t := transactionOf(conn); t != nil {
		t.AbortIfOpen(fmt.Errorf("%w: %w", store.ErrAbortedByRejection, rejection))
	}
	return fmt.Errorf("%w: %w", db.Error, rejection)
}

func hasInvalidTransactionError(db *gorm.DB) bool {
	return errors.Is(db.Error, gorm.ErrInvalidTransaction) && !db.DryRun && !Idle()
}

// recordHookError is called after each phase of a statement's hooks. If the statement has gorm.ErrInvalidTransaction and was not
// rejected, a hook has returned that error. GORM passes it on to other statements, such as those for a model's next association.
func recordHookError(db *gorm.DB) {
	if !hasInvalidTransactionError(db) {
		return
	}
	s := ownerOfStatement(db)
	if s == nil || s.rejection.Load() != nil {
		return
	}
	for ; s != nil; s = s.Outer() {
		s.hookReportedInvalidTx.Store(true)
	}
}

// HookReportedInvalidTransaction reports whether a hook has returned gorm.ErrInvalidTransaction, in the handler or an inner one.
// That error is then no evidence of a failed Begin.
func (s *Scope) HookReportedInvalidTransaction() bool { return s.hookReportedInvalidTx.Load() }

// withAbortCause adds the rejection that has rolled the transaction back, if there is one, to the handler's result. Without
// it, the store's rollback would find the transaction ended, and report an unknown outcome.
func (s *Scope) withAbortCause(err error) error {
	cause := s.Subtx.Transaction().RollbackCause()
	switch {
	case !errors.Is(cause, store.ErrAbortedByRejection), errors.Is(err, cause):
		return err
	case err == nil:
		return cause
	case errors.Is(err, s.Rejection()):
		return fmt.Errorf("%w: %w", store.ErrAbortedByRejection, err)
	}
	return fmt.Errorf("%w; the handler then returned: %w", cause, err)
}
