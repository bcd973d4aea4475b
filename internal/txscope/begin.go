package txscope

import (
	"context"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// GORM's Begin fails on a transaction, such as a handler's tx. The handle that it returns has gorm.ErrInvalidTransaction, so
// GORM skips its statements. But that handle keeps its connection. If that is the caller's transaction, its Commit would
// commit the key without them.
//
// GORM has no callback for Begin or Commit. The first statement on such a handle is the only chance to intervene.

// beginRemedy tells the user how to fix a call of Begin on a transaction.
const beginRemedy = "use Transaction instead of Begin and Commit, or give that code gormDB.WithContext(tx.Statement.Context) instead of tx"

const reasonFailedBegin = "its handle comes from a Begin that failed, because the handler's tx is already a transaction; " + beginRemedy

// AbortAfterFailedBegin makes the delivery fail if db is the result of a failed Begin in a handler's transaction, and rolls that
// transaction back if db could commit it. It returns the error of db, with any such rejection. It must be called before any model's hook.
func AbortAfterFailedBegin(db *gorm.DB, operation string) error {
	conn := gormconn.ConnOf(db)
	if !hasInvalidTransactionError(db) || !gormconn.InTransaction(conn) {
		return db.Error
	}
	s := ownerOfStatement(db)
	if s == nil || s.findings.hookReportedInvalidTx.Load() {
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
	if s == nil || s.findings.rejection.get() != nil {
		return
	}
	for ; s != nil; s = s.Outer() {
		s.findings.hookReportedInvalidTx.Store(true)
	}
}

// warnOfFailedBegin explains GORM's "invalid transaction" to a handler that has checked the error of Begin, and returned it.
func (s *Scope) warnOfFailedBegin(ctx context.Context, err error) {
	if s.Tx == nil || !errors.Is(err, gorm.ErrInvalidTransaction) {
		return
	}
	hasKnownCause := s.findings.anyRejection.get() != nil || s.findings.hookReportedInvalidTx.Load()
	if !hasKnownCause && s.Warnings.First("failed Begin") {
		logline.Warnf(Detach(ctx), s.Logger, "idempotency: the handler of %v returned gorm.ErrInvalidTransaction; "+
			"if it comes from Begin, which fails because tx is already a transaction, %s", s.Key.Key, beginRemedy)
	}
}
