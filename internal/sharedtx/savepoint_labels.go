package sharedtx

import (
	"context"
	"fmt"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// This file runs the application's own savepoint statements. Its name for a savepoint is a label, because the server knows
// that savepoint by a number. The methods require the connection lock.

// execSavepoint handles a savepoint statement that the application sent on the own handle of s.
func (s *Subtx) execSavepoint(ctx context.Context, verb, label string) error {
	if verb == sqltext.VerbRollback {
		return s.rollbackToLabel(ctx, label)
	}
	if s.abortCause != nil {
		return abortedError{cause: store.HideConflict(s.t.Dialect, s.abortCause)}
	}
	if verb == sqltext.VerbRelease {
		s.releaseLabel(label)
		return nil
	}
	if err := s.t.setSavepoint(ctx, s, label); err != nil {
		return err
	}
	s.appendLog(logEntry{savepoint: label})
	return nil
}

// releaseLabel ends the innermost savepoint that the application created on s with that name, and the later ones. They stay
// on the server, because a rollback of all of s may need them. The release of a direct savepoint has no effect.
func (s *Subtx) releaseLabel(label string) {
	index := s.t.savepoints.lastLabelled(s, label)
	if index < 0 {
		return
	}
	s.endLabelsFrom(index)
	s.logRelease(label)
}

// endLabelsFrom ends the labels of the savepoints of s from index on. That uncovers earlier savepoints of the same names,
// except on MySQL, which removes a savepoint when its name is used again.
func (s *Subtx) endLabelsFrom(index int) {
	points := &s.t.savepoints
	replacesSavepoints := s.t.Dialect.Syntax() == sqltext.MySQL
	for i := index; i < len(points.stack); i++ {
		point := &points.stack[i]
		if point.owner != s {
			continue
		}
		point.labelEnded = true
		if replacesSavepoints {
			points.endLabel(s, point.label)
		}
	}
}

// rollbackToLabel rolls back to the innermost savepoint that the application created on s with that name.
func (s *Subtx) rollbackToLabel(ctx context.Context, label string) error {
	t := s.t
	isOwn := func(author *Subtx) bool { return author.inSavepointScopeOf(s) }
	index := t.savepoints.lastLabelled(s, label)

	switch {
	case index >= 0:
		t.rollbackWritesSince(index, isOwn)
		s.endLabelsFrom(index + 1) // The later savepoints remain if there was nothing to roll back.
	case s.mayHaveDirectSavepoint(label):
		if err := t.rollbackToDirectSavepoint(ctx, label, isOwn); err != nil {
			return err
		}
	case t.savepoints.hasEndedLabel(s, label):
		return s.failRollbackToEndedLabel(label)
	default:
		return unknownSavepointError(label)
	}
	s.abortCause = nil
	s.runRollbackHooks(label)
	return t.RollbackCause()
}

// mayHaveDirectSavepoint reports whether to ask the server for a savepoint that is not on the stack. A wrong request can make
// the transaction rollback-only.
func (s *Subtx) mayHaveDirectSavepoint(label string) bool {
	t := s.t
	if s != &t.root {
		return false
	}
	handlerHasRealTx := t.Dialect.ErrorAbortsTx() // Only on PostgreSQL do the handler's statements bypass the driver.
	if handlerHasRealTx && s.hasLoggedSavepoint(label) {
		return true
	}
	// The log lacks a savepoint that was created without GORM. It also lacks one that has ended, and one that an aborted
	// transaction has rejected, to which GORM rolls back nevertheless.
	return !t.savepoints.hasEndedLabel(s, label) && s.abortCause == nil
}

// failRollbackToEndedLabel fails the statement as the server would: only PostgreSQL aborts the transaction. On the other
// databases, correct code may defer a rollback, and ignore its error after a release.
func (s *Subtx) failRollbackToEndedLabel(label string) error {
	err := unknownSavepointError(label)
	if s.t.Dialect.ErrorAbortsTx() && s.abortCause == nil {
		s.abortCause = err
	}
	return err
}

func unknownSavepointError(label string) error {
	return fmt.Errorf("idempotency: savepoint %q does not exist in this transaction", label)
}

// rollbackToDirectSavepoint rolls back to a savepoint that the root created before the transaction was shared. Such a
// savepoint is not on the stack, and precedes all recorded writes.
func (t *Transaction) rollbackToDirectSavepoint(ctx context.Context, label string, isOwn func(*Subtx) bool) error {
	all := slices.Concat(t.savepoints.stack, []savepoint{t.savepoints.base})
	_, hasForeign := findWrites(all, isOwn)
	if hasForeign {
		t.markForeignWritesLost(all, isOwn)
	}
	if err := t.execControl(ctx, &t.root, "ROLLBACK TO SAVEPOINT "+t.Dialect.QuoteIdent(label)); err != nil {
		return err
	}
	t.savepoints.stack = nil
	t.savepoints.base.writtenBy = nil
	return nil
}
