package txscope

import (
	"context"
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

const resolverAdvice = "if dbresolver's Sources has the database that you opened GORM with, omit Sources, and keep Replicas"

// defaultSources has the results of admitsDefaultSource.
var defaultSources gormconn.Comparisons

// useResolverSource points a statement at the pool to which gorm.io/plugin/dbresolver sends the writes of its table, and
// reports whether it did. A handler must read from that pool, because a replica does not have the handler's writes.
func useResolverSource(db *gorm.DB, op operation, handler *Scope) bool {
	conn := gormconn.ConnOf(db)
	if !gormconn.HasResolver(db) || gormconn.InTransaction(conn) {
		return false
	}
	source := gormconn.ResolveSource(db)
	if source == nil { // A Preload or a hook may have inherited the pool of another table.
		pool := PoolOf(db)
		isSafeRead := isRead(db, op) && gormconn.IsResolverPool(db, pool)
		hasHandlersConfig := samePool(gormconn.ConfiguredPool(db), handler.Database())
		canMove := isSafeRead || hasHandlersConfig && handler.isSameDatabase(contextOf(db), pool)
		if !canMove {
			return false
		}
		source = db.ConnPool
	}
	if samePool(gormconn.Unwrap(source), conn) {
		return false
	}
	db.Statement.ConnPool = source
	return true
}

// admitsDefaultSource reports whether pool is dbresolver's source for all tables, and has the handler's database and role.
// db.Transaction uses the handler's pool in its place too. A source for specific tables may have other settings on purpose.
func (s *Scope) admitsDefaultSource(ctx context.Context, pool gorm.ConnPool) bool {
	if s.AllowForeignWrites || !gormconn.HasResolver(s.Tx) || !s.canCompareWith(pool) {
		return false
	}
	if isSame, found := defaultSources.Load(s.Pool, pool); found {
		return isSame
	}
	if pool != gormconn.DefaultSource(s.Tx) || s.InStatement() {
		return false
	}

	isSame, err := s.hasSameID(ctx, pool, s.Dialect.RoleID)
	if isSame {
		isSame, err = s.hasSameID(ctx, pool, s.Dialect.DatabaseID)
	}
	if s.Dialect.IsTransient(err) || errors.Is(err, context.DeadlineExceeded) {
		s.failed.add(failedStatement{err: err}) // A read may now miss the handler's writes, so the delivery must not commit.
		return false
	}
	if err == nil {
		defaultSources.Store(s.Pool, pool, isSame)
	}
	if !isSame && s.Warnings.First("resolver source") {
		s.Logger.Warn(Detach(ctx), "idempotency: dbresolver's source is not known to have the handler's database and role, "+
			"so only reads through a handler's tx see its writes; %s", resolverAdvice)
	}
	return isSame
}
