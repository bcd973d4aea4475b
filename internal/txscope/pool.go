package txscope

import (
	"context"
	"database/sql"
	"sync/atomic"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// WrapPool puts a pool that leads into handlers' transactions in the place of the application's.
func WrapPool(db *gorm.DB) {
	switch conns := db.ConnPool.(type) {
	case *sql.DB:
		db.ConnPool = &gormconn.Pool{DB: conns, ResolveFunc: resolvePool, BeginTxFunc: beginTx, PrepareFunc: prepare}
	case *gorm.PreparedStmtDB:
		if plain, ok := conns.ConnPool.(*sql.DB); ok {
			conns.ConnPool = &gormconn.Pool{DB: plain, ResolveFunc: resolvePool, BeginTxFunc: beginTx, PrepareFunc: prepare}
		}
	}
	if db.Statement != nil {
		db.Statement.ConnPool = db.ConnPool
	}
}

// resolvePool is where a call on the application's pool belongs. In a handler, db.Connection gets a connection that is the
// handler's transaction: in a pool of one it would wait for its own caller.
func resolvePool(ctx context.Context, pool *sql.DB) (at *sql.DB, done func()) {
	if ctx == nil { // asked by GORM for the pool itself
		if Idle() || !gormconn.CalledBy(8, "gorm.io/gorm.(*DB).Connection") {
			return pool, func() {}
		}
		ctx = context.Background()
	}
	for s := FromContext(ctx); s != nil && s.Database() == gorm.ConnPool(pool) && !s.InStatement(); s = FromContext(ctx) {
		if at := s.acquirePool(); at != nil {
			return at, s.Subtx.Release
		}
	}
	return pool, func() {}
}

// beginTx begins a transaction where it belongs, and tells a handler if that fails because ctx has ended.
func beginTx(ctx context.Context, pool *sql.DB, options *sql.TxOptions) (*sql.Tx, error) {
	at, done := resolvePool(ctx, pool)
	defer done()
	tx, err := at.BeginTx(ctx, options)
	readOnly := options != nil && options.ReadOnly
	if at == pool || readOnly {
		return tx, err
	}
	switch s := OwnerOf(sharedtx.SubtxOf(at)); {
	case err == nil:
		s.recordBegin(tx)
	case ctx.Err() != nil:
		s.WriteExpired(ctx.Err(), gormconn.Callers())
	}
	return tx, err
}

// acquirePool is the handler's transaction as a pool, for one statement. If the handler has returned a moment ago, it waits
// for the end of the transaction, and is nil: the statement has to look again where it belongs.
func (s *Scope) acquirePool() *sql.DB {
	at := s.Subtx.Acquire()
	if at == nil {
		s.txOpen.Wait()
	}
	return at
}

// attachmentKey is the key, in the settings of a GORM statement, of the part that has admitted it.
type attachmentKey struct{ of *gorm.Statement }

// attachedStatements counts them, since a look into empty settings allocates.
var attachedStatements atomic.Int32

// attachStatement is admit for a GORM statement, until dismiss.
func (s *Scope) attachStatement(db *gorm.DB) bool {
	at := s.acquirePool()
	if at != nil {
		releaseStatement(db)
		attachedStatements.Add(1)
		db.Statement.ConnPool = at
		db.Statement.Settings.Store(attachmentKey{db.Statement}, s.Subtx)
	}
	return at != nil
}

func releaseStatement(db *gorm.DB) {
	if attachedStatements.Load() == 0 {
		return
	}
	if part, admitted := db.Statement.Settings.LoadAndDelete(attachmentKey{db.Statement}); admitted {
		attachedStatements.Add(-1)
		part.(*sharedtx.Subtx).Release()
	}
}

// prepare prepares a statement on the application's pool. What GORM's cache asks for is kept for everybody, and must
// not be the handler's: whoever runs it in a handler writes outside. GORM does not ask again for what it has, so not
// all of that is found.
func prepare(ctx context.Context, pool *sql.DB, query string) (*sql.Stmt, error) {
	if Idle() {
		return pool.PrepareContext(ctx, query)
	}
	at, done := resolvePool(ctx, pool)
	defer done()
	if at == pool || !gormconn.CachesStatement() {
		return at.PrepareContext(ctx, query)
	}
	if sharedtx.SubtxOf(at).Transaction().Dialect.Syntax().IsRead(query) {
		return pool.PrepareContext(ctx, query)
	}
	return nil, FromContext(ctx).Reject("raw", sqltext.WrittenTable(query), gormconn.ReasonBypassesTx)
}

// bypassStatementCache puts the handler's transaction in the place of GORM's cache of prepared statements, for callbacks that
// use a statement's connection themselves. Without a cache, the pool itself finds the handler.
func bypassStatementCache(db *gorm.DB) {
	if Idle() || db.DryRun || !gormconn.IsUnwrapped(db.Statement.ConnPool) {
		return
	}
	switch db.Statement.ConnPool.(type) {
	case *gorm.PreparedStmtDB, *gorm.PreparedStmtTX:
		conn := gormconn.ConnOf(db)
		if sharedtx.SubtxOf(conn) != nil {
			db.Statement.ConnPool = conn
		} else if s := FromContext(db.Statement.Context); s != nil && s.Database() == conn && !s.InStatement() {
			s.attachStatement(db)
		}
	}
}

// InStatement reports whether a call comes from within a statement of the handler's: from a Valuer, a Scanner or a
// serializer. The connection is taken until that statement has ended, so that the call would wait for itself. It reads
// outside of the handler's transaction.
func (s *Scope) InStatement() bool {
	return s.Subtx.Transaction().Busy() && gormconn.CalledBy(
		256, "database/sql.withLock", "database/sql.resultFromStatement", "database/sql.rowsiFromStatement", "gorm.io/gorm.Scan",
	)
}
