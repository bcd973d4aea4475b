package txscope

import (
	"fmt"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Router sends each GORM statement to the transaction that it belongs to, or rejects it.
type Router struct {
	// KeyModel is the model of the idempotency_keys table.
	KeyModel reflect.Type

	// Dialect describes the database.
	Dialect store.Dialect

	// Settings is [store.Traits.SettingsWatcher]. It may be nil.
	Settings store.SettingsWatcher

	// RejectionError returns the public error for a rejected statement of the handler that held key.
	RejectionError func(key store.Key, operation, table, reason string) error
}

// operation names the GORM callback chain that runs a statement. It appears in errors.
type operation string

const (
	opCreate operation = "create"
	opUpdate operation = "update"
	opDelete operation = "delete"
	opQuery  operation = "query"
	opRow    operation = "row"
	opRaw    operation = "raw"
)

// The names of the callbacks, in the order in which they run.
const (
	callbackFirst = "idempotency:handler:first" // before all other callbacks
	callbackBegin = "idempotency:handler:begin" // before GORM begins the default transaction of a write
	callbackRoute = "idempotency:handler"       // just before GORM sends the statement
	callbackSent  = "idempotency:handler:sent"  // just after GORM has sent it
	callbackTxEnd = "idempotency:handler:last"  // after GORM has ended the default transaction of a write
	callbackDone  = "idempotency:handler:done"  // after all other callbacks
)

// callbackPosition is a place in one of GORM's callback chains, as returned by Before and After.
type callbackPosition interface {
	Register(name string, fn func(*gorm.DB)) error
}

// Register installs the router's callbacks in db.
//
// A statement is routed immediately before GORM sends it, and its result is recorded immediately afterwards. Routing
// thus follows any change that other plugins make to the statement's connection, and none of the application's hooks
// run in between. A write is also routed earlier, before GORM begins its default transaction.
func (r Router) Register(db *gorm.DB) error {
	var firstErr error
	register := func(position callbackPosition, name string, fn func(*gorm.DB)) {
		if firstErr != nil {
			return
		}
		if err := position.Register(name, fn); err != nil {
			firstErr = fmt.Errorf("idempotency: register callback %s: %w", name, err)
		}
	}
	c := db.Callback()

	register(c.Create().Before("gorm:create"), callbackRoute, r.beforeSend(opCreate))
	register(c.Update().Before("gorm:update"), callbackRoute, r.beforeSend(opUpdate))
	register(c.Delete().Before("gorm:delete"), callbackRoute, r.beforeSend(opDelete))
	register(c.Query().Before("gorm:query"), callbackRoute, r.beforeSend(opQuery))
	register(c.Row().Before("gorm:row"), callbackRoute, r.beforeSend(opRow))
	register(c.Raw().Before("gorm:raw"), callbackRoute, r.beforeSend(opRaw))

	register(c.Create().Before("gorm:save_after_associations"), callbackSent, afterSend)
	register(c.Update().Before("gorm:save_after_associations"), callbackSent, afterSend)
	register(c.Delete().Before("gorm:after_delete"), callbackSent, afterSend)
	register(c.Query().Before("gorm:preload"), callbackSent, afterSend)
	register(c.Row().After("gorm:row"), callbackSent, afterSend)
	register(c.Raw().After("gorm:raw"), callbackSent, afterSend)

	// A statement is on GORM's own connection at the start of the chain, and again after its default transaction.
	register(c.Create().Before("*"), callbackFirst, beforeAll(opCreate))
	register(c.Update().Before("*"), callbackFirst, beforeAll(opUpdate))
	register(c.Delete().Before("*"), callbackFirst, beforeAll(opDelete))
	register(c.Query().Before("*"), callbackFirst, beforeAll(opQuery))
	register(c.Row().Before("*"), callbackFirst, beforeAll(opRow))
	register(c.Raw().Before("*"), callbackFirst, beforeAll(opRaw))

	register(c.Create().After("gorm:commit_or_rollback_transaction"), callbackTxEnd, bypassStatementCache)
	register(c.Update().After("gorm:commit_or_rollback_transaction"), callbackTxEnd, bypassStatementCache)
	register(c.Delete().After("gorm:commit_or_rollback_transaction"), callbackTxEnd, bypassStatementCache)

	register(c.Create().After("*"), callbackDone, afterAll(opCreate))
	register(c.Update().After("*"), callbackDone, afterAll(opUpdate))
	register(c.Delete().After("*"), callbackDone, afterAll(opDelete))
	register(c.Query().After("*"), callbackDone, afterAll(opQuery))
	register(c.Row().After("*"), callbackDone, afterAll(opRow))
	register(c.Raw().After("*"), callbackDone, afterAll(opRaw))

	if !db.SkipDefaultTransaction {
		register(c.Create().Before("gorm:begin_transaction"), callbackBegin, r.beforeDefaultTx(opCreate))
		register(c.Update().Before("gorm:begin_transaction"), callbackBegin, r.beforeDefaultTx(opUpdate))
		register(c.Delete().Before("gorm:begin_transaction"), callbackBegin, r.beforeDefaultTx(opDelete))
	}
	return firstErr
}

// Registered reports whether a Router is installed in db.
func Registered(db *gorm.DB) bool { return db.Callback().Raw().Get(callbackRoute) != nil }

// Write routes one of the library's own writes as if the application had sent it with db.Exec. Unlike db.Exec, it shows
// nothing to other plugins or the logger. db must have a Router.
//
// statement stands in for the SQL, and must name the table. Unless the write is rejected, send is called with the connection to
// use, and with whether that is in a transaction.
func Write(db *gorm.DB, statement string, send func(conn gorm.ConnPool, inTransaction bool) error) error {
	db = WithOwnConn(db.Statement.Context, db).Session(&gorm.Session{NewDB: true, Initialized: true})
	db.Statement.ConnPool = gormconn.ConnOf(db)
	db.Statement.SQL.WriteString(statement)

	beforeAll(opRaw)(db)
	defer afterAll(opRaw)(db)
	db.Callback().Raw().Get(callbackRoute)(db)
	defer finishDirect(db)
	endWatchedStatement(db) // It is not the application's.
	if db.Error == nil {
		conn := gormconn.ConnOf(db)
		db.Error = send(conn, gormconn.InTransaction(conn) || sharedtx.SubtxOf(conn) != nil)
	}
	return db.Error
}

// needsRouting reports whether the process is not [Idle], or a failed handler may have left goroutines behind. If not,
// statements are not routed.
func needsRouting() bool { return !Idle() || sharedtx.HasOrphans() }

// beforeAll returns the callback that runs before all others.
func beforeAll(op operation) func(*gorm.DB) {
	return func(db *gorm.DB) {
		restoreOwnConn(db)
		pinContext(db)
		bypassStatementCache(db)
		if db.Error != nil {
			db.Error = AbortAfterFailedBegin(db, string(op))
		}
	}
}

// beforeDefaultTx returns the callback that routes a write before GORM begins its default transaction.
func (r Router) beforeDefaultTx(op operation) func(*gorm.DB) {
	return func(db *gorm.DB) {
		if !needsRouting() || db.DryRun || gormconn.InTransaction(db.Statement.ConnPool) {
			return
		}
		r.route(db, op)
	}
}

// beforeSend returns the callback that routes a statement just before GORM sends it.
func (r Router) beforeSend(op operation) func(*gorm.DB) {
	return func(db *gorm.DB) {
		if db.DryRun {
			return
		}
		if needsRouting() {
			recordHookError(db)
			ignoreCancelOfRollback(db, op)
			r.route(db, op)
		}
		r.rejectFailedContext(db, op) // This must follow route, which waits for a transaction that is ending.
		r.watchStatement(db)
	}
}

// afterSend is the callback that runs just after GORM has sent a statement.
func afterSend(db *gorm.DB) {
	endWatchedStatement(db)
	finishDirect(db)
}

// afterAll returns the callback that runs after all others.
func afterAll(op operation) func(*gorm.DB) {
	return func(db *gorm.DB) {
		releaseStatement(db)
		recordExpiredStatement(db, op)
		recordWatchedStatement(db)
		recordUnsentStatement(db)
		recordHookError(db)
		restoreCancelledContext(db)
	}
}
