package txscope

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

const resolverAdvice = "if dbresolver's Sources has the database that you opened GORM with, omit Sources, and keep Replicas"

// useResolverSource points a statement at the pool to which gorm.io/plugin/dbresolver sends the writes of its table, and
// reports whether it did. A handler must read from that pool, because a replica does not have the handler's writes.
func useResolverSource(db *gorm.DB, op operation, handler *Scope) bool {
	conn := gormconn.ConnOf(db)
	if !gormconn.HasResolver(db) || gormconn.InTransaction(conn) {
		return false
	}
	source := gormconn.ResolveSource(db, handler.Pool)
	if source == nil { // A Preload or a hook may have inherited the pool of another table.
		if !isRead(db, op) || !gormconn.IsResolverPool(db, PoolOf(db)) {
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

// warnOfDefaultSource is called for a handler's read on another pool. If dbresolver has a separate pool for all tables, that
// usually leads to the primary too. It does not join even then: its role, time zone or other settings may differ.
func (s *Scope) warnOfDefaultSource(db *gorm.DB) {
	if !gormconn.HasResolver(db) || !samePool(gormconn.ConfiguredPool(db), s.Database()) {
		return
	}
	// The check runs only once, because it advances dbresolver's policy.
	if s.Warnings.First("resolver source") && gormconn.HasSourceForAllTables(db) {
		logline.Warnf(Detach(contextOf(db)), db.Logger, "idempotency: a read in a handler ran on one of dbresolver's Sources, "+
			"so it did not see the handler's writes; %s", resolverAdvice)
	}
}
