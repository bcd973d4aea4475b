package txscope

import (
	"context"
	"slices"
	"sync"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope/lineage"
)

// An escaped write may be a handler's work, but runs outside its transaction. If the handler is rolled back, the write
// remains, and the next delivery repeats it. It cannot be rejected, because it may just as well belong to other work.
// This file logs it instead: immediately if it comes from the handler's own goroutine, and otherwise after a rollback.
// Nothing here affects where a statement runs.

// Warnings remembers what has been logged. The zero value is ready to use.
type Warnings struct{ topics sync.Map }

// First reports whether this is the first warning about a topic, which is a fixed text, a name or a line of the program.
func (w *Warnings) First(topic string) bool {
	_, logged := w.topics.LoadOrStore(topic, true)
	return !logged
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

// recordEscape examines a statement that is about to run outside every handler's transaction.
func recordEscape(db *gorm.DB, op operation) {
	starter := OwnerOf(sharedtx.Current())
	failed, isOrphan := sharedtx.Orphan().(failedHandler)
	mayHaveHandler := starter != nil || isOrphan || running.contextOnly.Load() > 0
	if !mayHaveHandler || db.Error != nil || isRead(db, op) {
		return
	}
	ctx := contextOf(db)
	if isMarked(ctx) { // The mark is that of WithoutScope, or of a handler that has ended.
		return
	}

	handlers := contextOnlyHandlersOf(ctx)
	if starter != nil {
		handlers = append(handlers, starter)
	}
	if len(handlers) == 0 && !isOrphan {
		return
	}
	line := gormconn.CallLine(gormconn.Callers())
	onThisGoroutine := anyRunningScope()
	for _, s := range handlers {
		s.findings.escapedWrites.add(line)
		sentByHandler := s == onThisGoroutine && s.Tx != nil
		if sentByHandler || s.rolledBack.Load() { // The handler may have ended in the meantime.
			logEscapedWrite(Detach(s.caller.ctx), s.Logger, s.Warnings, s.Key.Key, line)
		}
	}
	if isOrphan {
		logEscapedWrite(Detach(ctx), db.Logger, failed.warnings, failed.key, line)
	}
}

// contextOnlyHandlersOf returns the handlers with ContextOnly that run on this goroutine, or whose caller has ctx.
func contextOnlyHandlersOf(ctx context.Context) []*Scope {
	candidates := running.contextOnlyHandlers()
	if len(candidates) == 0 {
		return nil
	}
	onThisGoroutine := anyRunningScope()
	own := lineage.Of(originalContext(ctx))
	return slices.DeleteFunc(candidates, func(s *Scope) bool {
		return s != onThisGoroutine && !slices.ContainsFunc(s.callerLineages(), own.SharesWorkWith)
	})
}

// propagateEscapedWrites passes the writes of a successful handler to the enclosing one, which may still fail.
func (s *Scope) propagateEscapedWrites() {
	if outer := s.Outer(); outer != nil {
		for _, line := range s.findings.escapedWrites.all() {
			outer.findings.escapedWrites.add(line)
		}
	}
}

// logEscapedWrites is called when the handler has been rolled back.
func (s *Scope) logEscapedWrites() {
	for _, line := range s.findings.escapedWrites.all() {
		logEscapedWrite(Detach(s.caller.ctx), s.Logger, s.Warnings, s.Key.Key, line)
	}
}

func logEscapedWrite(ctx context.Context, log logger.Interface, warnings *Warnings, key store.Key, line string) {
	if !warnings.First(line) {
		return
	}
	logline.Warnf(ctx, log, "idempotency: the write at %s ran outside the transaction of %v, so it survives a rollback, and a retry may repeat it; "+
		"use the handler's tx, or its context, tx.Statement.Context, with a handle on the handler's pool; "+
		"if it belongs to other work, use a context from WithoutScope", line, key)
}

// warnOfAmbiguousWrite does not wait for a rollback. It warns if a handler started the goroutine and the delivery's
// context has no values: the statement's context may then be one that the caller had but did not pass to the delivery.
func warnOfAmbiguousWrite(db *gorm.DB, op operation) {
	s := OwnerOf(sharedtx.Current())
	if s == nil || s.Returned() || isMarked(db.Statement.Context) {
		return
	}
	writesToHandlerPool := s.Database() == gormconn.ConnOf(db) && !isRead(db, op)
	if !writesToHandlerPool || slices.ContainsFunc(s.callerLineages(), lineage.Lineage.HasValues) {
		return
	}
	line := gormconn.CallLine(gormconn.Callers())
	if s.Warnings.First("ambiguous write") && s.Warnings.First(line) {
		logline.Warnf(Detach(s.caller.ctx), s.Logger, "idempotency: the write at %s runs outside the transaction of %v, because its context has values "+
			"and the delivery's has none; give it the handler's context, tx.Statement.Context, "+
			"or pass the caller's context to the delivery with db.WithContext", line, s.Key.Key)
	}
}
