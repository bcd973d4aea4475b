package txscope

import (
	"context"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/verdict"
)

// This file asks package verdict about a handler's error, and reports a call's result to the enclosing handler or the log.

// Review returns what the call reports for an error of Run or RunBefore.
func (s *Scope) Review(ctx context.Context, err error) error {
	err = s.Evidence(ctx).Review(err)
	s.warnOfInnerSkip(err)
	return err
}

// Overrule returns the failure that replaces the error of a middleware's handler, or nil if err stands.
func (s *Scope) Overrule(err error) error {
	failure := s.Evidence(s).Overrule(err)
	if failure == nil {
		s.warnOfInnerSkip(err)
	}
	return failure
}

// AcknowledgeInnerSkip reports whether the skip that a handler has passed to webhook.Error comes from an inner call, and hides no
// other call's result. It then applies only to that call's event, and must not discard the handler's writes.
func (s *Scope) AcknowledgeInnerSkip(skip error) bool {
	return s.findings.inner.Skipped() && s.Overrule(skip) == nil
}

// warnOfInnerSkip is called with an error that stands.
func (s *Scope) warnOfInnerSkip(err error) {
	if s.findings.inner.Skipped() && verdict.IsSkip(err) && s.Warnings.First("inner skip") {
		logline.Warnf(Detach(s), s.Logger, "idempotency: the handler of %v returned ErrSkip after an inner call did, "+
			"so the whole delivery is acknowledged, including any events that the handler has not reached; "+
			"to skip one event, continue with the next when its call returns ErrSkip", s.Key.Key)
	}
}

// Report is called after Leave, with the call's context and result. An inner call tells the enclosing handler. It leaves the log to
// that handler too, which holds a connection that the logger may need.
func (s *Scope) Report(ctx context.Context, committed bool, err error) {
	enclosing := OwnerOf(s.Parent)
	switch {
	case enclosing == nil:
		s.logFailure(ctx, err)
	case committed:
		enclosing.findings.inner.RecordExecuted()
	case verdict.IsSkip(err):
		enclosing.findings.inner.RecordSkipped()
	}
}

// logFailure logs the causes that the application may not show.
func (s *Scope) logFailure(ctx context.Context, err error) {
	if rejection := s.findings.anyRejection.get(); rejection != nil { // GORM does not log a statement that it has not built.
		logline.Errorf(Detach(ctx), s.Logger, "%v", rejection)
	}
	if s.Parent == nil && errors.Is(err, store.ErrIsolationUnset) { // A consumer pauses for this error without showing it.
		logline.Errorf(Detach(ctx), s.Logger, "%v", err)
	}
	s.warnOfFailedBegin(ctx, err)
}

// RecordInnerError records the error of a call on db with the handler that made it, if there is one.
func RecordInnerError(db *gorm.DB, err error) {
	subtx, _ := Find(db)
	if enclosing := OwnerOf(subtx); enclosing != nil {
		enclosing.findings.inner.RecordError(err)
	}
}
