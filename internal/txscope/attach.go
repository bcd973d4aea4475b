package txscope

import (
	"context"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// A statement on one of the application's own handles joins a handler by being attached to the handler's pool.
//
// It stays on that pool when it has finished, because GORM derives handles from it that belong to the handler too, such as the
// arguments of a hook and of FindInBatches's function. A hook's goroutine may also still be reading the field.
//
// But a chain, such as db.Table("notes"), runs all of its statements in one gorm.Statement, and the application may use it again in
// another handler, or in none. So a finished statement gets a mark in its settings, and the chain's next statement restores the
// chain's own connection. The arguments of hooks and of FindInBatches are sessions with NewDB, whose statements inherit no settings.

// attachmentKey is the key of the attachment in the settings of a running statement. It includes the statement because GORM
// copies the settings to derived statements.
type attachmentKey struct{ statement *gorm.Statement }

// finishedKey is the key of the attachment in the settings of a finished statement, and of the sessions that derive from it.
type finishedKey struct{}

// attachment records that a statement has joined a handler.
type attachment struct {
	pool    gormconn.AttachedPool
	handler *Scope
	// hadMarkedContext reports that the statement had the handler's context.
	hadMarkedContext bool
}

// attachedStatements counts the running statements that are attached, because even a lookup in empty settings allocates.
var attachedStatements atomic.Int32

// attachStatement points a GORM statement at the handler's transaction, which waits for releaseStatement. It returns false if
// the handler has just ended: see acquirePool.
func (s *Scope) attachStatement(db *gorm.DB) bool {
	pool := s.acquirePool()
	if pool == nil {
		return false
	}
	releaseStatement(db) // An earlier callback may have attached it already.
	a := &attachment{
		pool:             gormconn.AttachedPool{DB: pool, Own: db.Statement.ConnPool, Handler: s},
		handler:          s,
		hadMarkedContext: isMarked(db.Statement.Context),
	}
	attachedStatements.Add(1)
	db.Statement.ConnPool = &a.pool
	db.Statement.Settings.Store(attachmentKey{statement: db.Statement}, a)
	return true
}

// releaseStatement releases the subtransaction that a statement is attached to, if any, and marks the statement as finished.
func releaseStatement(db *gorm.DB) {
	if attachedStatements.Load() == 0 {
		return
	}
	value, isAttached := db.Statement.Settings.LoadAndDelete(attachmentKey{statement: db.Statement})
	if !isAttached {
		return
	}
	a := value.(*attachment)
	if hasAttachedPool(db) { // GORM resets the connection after its default transaction.
		db.Statement.Settings.Store(finishedKey{}, a)
	}
	attachedStatements.Add(-1)
	a.handler.Subtx.Release()
}

func hasAttachedPool(db *gorm.DB) bool {
	_, isAttached := db.Statement.ConnPool.(*gormconn.AttachedPool)
	return isAttached
}

// restoreOwnConn must be called before a statement is routed. If an earlier statement has left it on a handler's pool, to which it
// does not belong, it restores the handle's own connection, and returns true.
func restoreOwnConn(db *gorm.DB) bool {
	pool, isAttached := db.Statement.ConnPool.(*gormconn.AttachedPool)
	if !isAttached {
		return false
	}
	releaseStatement(db) // The chain's previous statement may have panicked.
	if staysAttached(db, pool) {
		db.Statement.ConnPool = pool.DB // GORM's default transaction must not decide again.
		return false
	}
	db.Statement.ConnPool = pool.Own
	return true
}

// staysAttached reports whether a new statement belongs to the handler on whose pool an earlier one has left it.
func staysAttached(db *gorm.DB, pool *gormconn.AttachedPool) bool {
	ctx := db.Statement.Context
	value, _ := db.Statement.Settings.Load(finishedKey{})
	a, hasMark := value.(*attachment)
	if hasMark && pool == &a.pool {
		// A chain with a handler's context is that handler's own, so it does not leave merely because its context was replaced.
		lostHandlersContext := a.hadMarkedContext && !isMarked(ctx)
		return lostHandlersContext && pool.Handler.KeepsAttached(ctx)
	}
	// A chain's session with NewDB has no mark either. It leaves only for a handler that has certainly sent the statement.
	return pool.Handler.KeepsAttached(ctx) || certainHandler(ctx) == nil
}

// WithOwnConn does for a call of the library with ctx what restoreOwnConn does for a statement. It returns the handle that the call
// must use.
func WithOwnConn(ctx context.Context, db *gorm.DB) *gorm.DB {
	if !hasAttachedPool(db) {
		return db
	}
	// Clauses returns the statement that the handle's next operation would use. WithContext copies it, because it may be running.
	session := db.Clauses().WithContext(ctx)
	if !restoreOwnConn(session) {
		return db
	}
	return session
}

// KeepsAttached reports whether a call on a handle that was attached to s still belongs in its transaction. Begin does not see a
// statement's settings, so it cannot tell a chain from a hook's argument. While s is running, a call therefore leaves only for
// a handler that has certainly made it. One that merely started the goroutine may have started a shared worker.
func (s *Scope) KeepsAttached(ctx context.Context) bool {
	caller := certainHandler(ctx)
	inOtherTransaction := caller != nil && caller.Subtx.Transaction() != s.Subtx.Transaction()
	return !inOtherTransaction && !s.Returned()
}

// certainHandler is [FromContext], except that it returns nil for a handler that has only started the calling goroutine.
func certainHandler(ctx context.Context) *Scope {
	s := FromContext(ctx)
	if inheritedFromGoroutine(ctx) {
		return nil
	}
	return s
}
