package txscope

import (
	"context"
	"slices"
	"strings"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txscope/lineage"
)

// A goroutine inherits the handler that started it. That is a guess: it may be a shared worker that also serves other
// requests. This file checks the guess against the statement's context, and reports writes that relied on it.
//
// A shared worker's statement still joins if it has no context, uses db.Connection, or has a context that cannot be
// distinguished from the caller's:
//
//   - one with the same values, or with the same deadline and cancellation;
//   - one that derives from a parent of the caller's context, if the caller added only a deadline or cancellation to
//     that parent, as with ctx in Do(db.WithContext(WithTimeout(ctx)));
//   - one of a custom type, such as *gin.Context.
//
// If the caller's context has no values, nothing shows which contexts are related to it. If that caller serves an HTTP
// request, the context of any request joins. Other contexts with values do not: see warnOfAmbiguousWrite.

// scopeByGoroutine returns the handler of a call whose context is unmarked, or nil.
func scopeByGoroutine(ctx context.Context) *Scope {
	inherited := OwnerOf(sharedtx.Current())
	if inherited == nil {
		return runningScope()
	}
	if isOtherWork(ctx, inherited.callerLineages()) && runningScope() == nil {
		return nil
	}
	return inherited
}

// goroutineScope returns the innermost handler that this goroutine is running or was started by, or nil. Unlike
// scopeByGoroutine, it does not check the result against a context.
func goroutineScope() *Scope {
	if subtx := sharedtx.Current(); subtx != nil {
		return OwnerOf(subtx)
	}
	return runningScope()
}

// inheritedFromGoroutine reports whether the only link between a call and a handler is that the handler started the
// call's goroutine. Such a call may be meant for another database, or be an independent delivery.
func inheritedFromGoroutine(ctx context.Context) bool {
	return !isMarked(ctx) && sharedtx.Current() != nil && runningScope() == nil
}

// callerLineages returns the lineages of the contexts that this call and the enclosing calls were made with.
func (s *Scope) callerLineages() []lineage.Lineage {
	s.lineagesOnce.Do(func() {
		for scope := s; scope != nil; scope = scope.Outer() {
			caller := lineage.Of(scope.callerCtx)
			caller.ServesRequest = scope.callerOrigin.ServesRequest()
			caller.ServesStream = scope.callerOrigin.ServesStream()
			s.lineages = append(s.lineages, caller)
		}
	})
	return s.lineages
}

// isOtherWork reports whether ctx recognisably belongs to none of the callers.
func isOtherWork(ctx context.Context, callers []lineage.Lineage) bool {
	own := lineage.Of(originalContext(ctx))
	for _, caller := range callers {
		if !own.UnrelatedTo(caller) {
			return false
		}
	}
	return true
}

// writeSites is a set of lines of the program that have sent writes.
type writeSites struct {
	mu    sync.Mutex
	lines []string
}

func (w *writeSites) add(line string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !slices.Contains(w.lines, line) {
		w.lines = append(w.lines, line)
	}
}

func (w *writeSites) all() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.lines)
}

// recordInheritedWrite records the call site of a write that joined the transaction only through its goroutine.
func (s *Scope) recordInheritedWrite(ctx context.Context, statement sharedtx.Statement) {
	if !statement.ViaOtherHandle || isMarked(ctx) {
		return
	}
	query := statement.Query
	syntax := s.Dialect.Syntax()
	modifiesNothing := syntax.IsRead(query) || sqltext.IsLockingRead(query) || syntax.IsSavepoint(query)
	if !modifiesNothing && inheritedFromGoroutine(ctx) {
		s.inheritedWrites.add(gormconn.Line(gormconn.Callers()))
	}
}

// propagateWriteSites passes the writes of a successful handler to the enclosing one, which may still fail.
func (s *Scope) propagateWriteSites() {
	outer := s.Outer()
	if outer == nil {
		return
	}
	for _, line := range s.inheritedWrites.all() {
		outer.inheritedWrites.add(line)
	}
	for _, line := range s.escapedWrites.all() {
		outer.escapedWrites.add(line)
	}
}

// maxWriteSites limits the call sites in one warning.
const maxWriteSites = 10

// logDiscardedWrites warns that a rollback has discarded inherited writes, which may have belonged to other work.
func (s *Scope) logDiscardedWrites() {
	lines := s.inheritedWrites.all()
	if len(lines) == 0 {
		return
	}
	lines = lines[:min(len(lines), maxWriteSites)]
	logline.Warnf(Detach(s.callerCtx), s.Logger, "idempotency: the rollback of %v discarded writes at %s, which joined its transaction "+
		"only because the handler started their goroutine; if they are the handler's work, give them its context, tx.Statement.Context; "+
		"if they belong to other work, use WithoutScope or Config.ContextOnly", s.Key.Key, strings.Join(lines, ", "))
}
