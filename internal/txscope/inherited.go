package txscope

import (
	"context"
	"slices"
	"strings"
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope/lineage"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// A goroutine inherits the handler that started it. That is a guess: it may be a shared worker that also serves other
// requests. This file checks the guess against the statement's context, and reports writes that relied on it.

// scopeByGoroutine returns the handler of a call whose context does not name one, or nil.
func scopeByGoroutine(ctx context.Context) *Scope {
	inherited := OwnerOf(sharedtx.Current())
	if inherited == nil {
		return scopeOnStack()
	}
	if isOtherWork(ctx, inherited.callerLineages()) && scopeOnStack() == nil {
		return nil
	}
	return inherited
}

// callerLineages returns the contexts with which this delivery and those around it were called.
func (s *Scope) callerLineages() []lineage.Lineage {
	s.lineagesOnce.Do(func() {
		for scope := s; scope != nil; scope = scope.Outer() {
			caller := lineage.Of(scope.callerCtx)
			caller.ServesRequest = scope.callerOrigin.ServesRequest()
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

// warnOfAmbiguousWrite is for a statement that runs outside all handlers. If its goroutine comes from a delivery whose
// context has no values, the statement's context may be one that the caller had and did not pass on.
func warnOfAmbiguousWrite(db *gorm.DB, operation string) {
	s := OwnerOf(sharedtx.Current())
	if s == nil || s.Returned() || db.Statement.Context.Value(scopeKey{}) != nil {
		return
	}
	if s.Database() != gormconn.ConnOf(db) || isRead(db, operation) || slices.ContainsFunc(s.callerLineages(), lineage.Lineage.HasValues) {
		return
	}
	s.Owner.WarnAmbiguousWrite(gormconn.Line(gormconn.Callers()))
}

// failedHandler is what the goroutines of a failed handler remember of it. It must not refer to their labels.
type failedHandler struct {
	key     store.Key
	callers []lineage.Lineage
}

// maxWriteSites limits the call sites in one warning.
const maxWriteSites = 10

// writeSites lists the lines whose writes joined a transaction only because the handler started their goroutine.
type writeSites struct {
	mu    sync.Mutex
	lines []string
}

func (w *writeSites) add(line string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.lines) < maxWriteSites && !slices.Contains(w.lines, line) {
		w.lines = append(w.lines, line)
	}
}

func (w *writeSites) all() []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.lines)
}

func (s *Scope) recordInheritedWrite(ctx context.Context, statement sharedtx.Statement) {
	if !statement.ViaOtherHandle || ctx.Value(scopeKey{}) != nil {
		return
	}
	query := statement.Query
	if s.Dialect.Syntax().IsRead(query) || sqltext.IsLockingRead(query) || s.Dialect.Syntax().IsSavepoint(query) {
		return
	}
	if inheritedFromGoroutine(ctx) {
		s.inheritedWrites.add(gormconn.Line(gormconn.Callers()))
	}
}

// propagateInheritedWrites leaves the writes of a successful handler to the handler around it, which may still fail.
func (s *Scope) propagateInheritedWrites() {
	if outer := s.Outer(); outer != nil {
		for _, line := range s.inheritedWrites.all() {
			outer.inheritedWrites.add(line)
		}
	}
}

func (s *Scope) logDiscardedWrites() {
	lines := s.inheritedWrites.all()
	if len(lines) == 0 {
		return
	}
	s.Tx.Logger.Warn(Detach(s.callerCtx), "idempotency: the rollback of %v discarded writes at %s, which joined its transaction "+
		"only because the handler started their goroutine; if they belong to other work, use WithoutScope or Config.ContextOnly",
		s.Key.Key, strings.Join(lines, ", "))
}
