package txscope

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"reflect"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// Find decides whose transaction the statements of a handle run in: that of part, if it is not nil. handler is where
// the call comes from, unless the connection alone has decided.
func Find(db *gorm.DB) (part *sharedtx.Subtx, handler *Scope) {
	part, handler = findSubtx(db)
	if part == nil && handler != nil && inheritedFromGoroutine(db.Statement.Context) {
		handler = nil
	}
	return part, handler
}

func findSubtx(db *gorm.DB) (part *sharedtx.Subtx, handler *Scope) {
	conn := gormconn.ConnOf(db)

	// The handle is in a transaction in which handlers work: it is the handler's own tx, or a transaction inside the
	// handler.
	if t := transactionOf(conn); t != nil {
		return t.Root(), nil
	}
	if part := sharedtx.SubtxOf(conn); part != nil {
		return part, nil
	}

	// The handle is the application's own, and the call comes from a handler. On another database, or in another
	// transaction, the handler cannot have the statement.
	handler = FromContext(contextOf(db))
	if _, single := conn.(*sql.Conn); single {
		conn = gormconn.PoolOf(db)
	}
	if handler == nil || conn != handler.Database() {
		return nil, handler
	}
	return handler.Subtx, handler
}

// FromContext is the scope of the handler that a call comes from, or nil: by the context, or, where the handler's context
// was forgotten, by the goroutine. The context of a handler that has ended is an ordinary one.
func FromContext(ctx context.Context) *Scope {
	if Idle() {
		return nil
	}
	s, marked := ctx.Value(scopeKey{}).(*Scope)
	if !marked {
		s = scopeByGoroutine(ctx)
	}
	for s != nil && s.waitIfEnding() {
		s = s.Outer()
	}
	return s
}

// innermost is the part that a statement on part's handle belongs to: that of a handler inside, which uses the outer
// handle. The statement's context names that handler, or this goroutine runs it.
func innermost(ctx context.Context, part *sharedtx.Subtx) *sharedtx.Subtx {
	if s, _ := ctx.Value(scopeKey{}).(*Scope); s != nil && !s.Subtx.Ended() && s.Subtx.Within(part) {
		part = s.Subtx
	}
	if s := goroutineScope(); s != nil && s.Subtx.Within(part) {
		part = s.Subtx
	}
	return part
}

// Router sends each GORM statement to the transaction that it belongs to, or refuses it.
type Router struct {
	KeyModel reflect.Type // of the table of keys

	// RejectionError is what the user is told of a statement that did not run, of the handler that had a key.
	RejectionError func(key store.Key, operation, table, reason string) error
}

const hookName = "idempotency:handler"

// Register puts a hook right before and right after the place at which GORM sends a statement: behind whatever other
// plugins do to the statement's connection, and with none of the application's own hooks in between. GORM begins a
// transaction around a write before that, which takes a hook of its own.
func (r Router) Register(db *gorm.DB) error {
	type hook struct {
		name     string
		register func(string, func(*gorm.DB)) error
		run      func(*gorm.DB)
	}
	c := db.Callback()
	hooks := []hook{
		{"", c.Create().Before("gorm:create").Register, r.before("create")},
		{":sent", c.Create().Before("gorm:save_after_associations").Register, after},
		{"", c.Update().Before("gorm:update").Register, r.before("update")},
		{":sent", c.Update().Before("gorm:save_after_associations").Register, after},
		{"", c.Delete().Before("gorm:delete").Register, r.before("delete")},
		{":sent", c.Delete().Before("gorm:after_delete").Register, after},
		{"", c.Query().Before("gorm:query").Register, r.before("query")},
		{":sent", c.Query().Before("gorm:preload").Register, after},
		{"", c.Row().Before("gorm:row").Register, r.before("row")},
		{":sent", c.Row().After("gorm:row").Register, after},
		{"", c.Raw().Before("gorm:raw").Register, r.before("raw")},
		{":sent", c.Raw().After("gorm:raw").Register, after},
	}
	// Before all callbacks, and after GORM has ended a write's transaction, the statement is on GORM's own connection.
	hooks = append(
		hooks,
		hook{":first", c.Create().Before("*").Register, first},
		hook{":last", c.Create().After("gorm:commit_or_rollback_transaction").Register, bypassStatementCache},
		hook{":first", c.Update().Before("*").Register, first},
		hook{":last", c.Update().After("gorm:commit_or_rollback_transaction").Register, bypassStatementCache},
		hook{":first", c.Delete().Before("*").Register, first},
		hook{":last", c.Delete().After("gorm:commit_or_rollback_transaction").Register, bypassStatementCache},
		hook{":first", c.Query().Before("*").Register, first},
		hook{":first", c.Row().Before("*").Register, first},
		hook{":first", c.Raw().Before("*").Register, first},
		hook{":done", c.Create().After("*").Register, last("create")},
		hook{":done", c.Update().After("*").Register, last("update")},
		hook{":done", c.Delete().After("*").Register, last("delete")},
		hook{":done", c.Query().After("*").Register, last("query")},
		hook{":done", c.Row().After("*").Register, last("row")},
		hook{":done", c.Raw().After("*").Register, last("raw")},
	)
	if !db.SkipDefaultTransaction {
		hooks = append(
			hooks,
			hook{":begin", c.Create().Before("gorm:begin_transaction").Register, r.beforeTransaction("create")},
			hook{":begin", c.Update().Before("gorm:begin_transaction").Register, r.beforeTransaction("update")},
			hook{":begin", c.Delete().Before("gorm:begin_transaction").Register, r.beforeTransaction("delete")},
		)
	}
	for _, h := range hooks {
		if err := h.register(hookName+h.name, h.run); err != nil {
			return fmt.Errorf("idempotency: register the hook %s: %w", hookName+h.name, err)
		}
	}
	return nil
}

// Registered reports whether a database has a Router.
func Registered(db *gorm.DB) bool { return db.Callback().Raw().Get(hookName) != nil }

// first runs before all other callbacks.
func first(db *gorm.DB) {
	pinContext(db)
	bypassStatementCache(db)
}

// last returns the hook that runs after all other callbacks.
func last(operation string) func(*gorm.DB) {
	return func(db *gorm.DB) {
		releaseStatement(db)
		recordExpiredStatement(db, operation)
	}
}

func (r Router) before(operation string) func(*gorm.DB) {
	return func(db *gorm.DB) {
		if db.DryRun {
			return
		}
		if !Idle() || sharedtx.HasOrphans() { // else no handler is near, and nothing is looked at any closer
			r.route(db, operation)
		}
		r.rejectFailedContext(db, operation) // After route, which waits for a transaction that is ending.
	}
}

func (r Router) beforeTransaction(operation string) func(*gorm.DB) {
	return func(db *gorm.DB) {
		if (!Idle() || sharedtx.HasOrphans()) && !db.DryRun && !gormconn.InTransaction(db.Statement.ConnPool) {
			r.route(db, operation)
		}
	}
}

// route sends a statement to the transaction that it belongs to, or adds an error to it.
func (r Router) route(db *gorm.DB, operation string) {
	part, handler := findSubtx(db)
	if part == nil && handler != nil && useResolverSource(db) {
		part, handler = findSubtx(db)
	}
	if part == nil && handler == nil {
		warnOfAmbiguousWrite(db, operation)
	}
	if part == nil {
		r.rejectOrphan(db, operation, nil)
	}
	switch {
	case part != nil && part.Transaction().Conn == gormconn.ConnOf(db): // by the handler's own tx
		r.runInRootTx(db, operation, part)
	case db.Error != nil: // GORM sends nothing
	case part != nil && handler == nil: // by a transaction inside the handler
		r.runInNestedTx(db, operation, part)
	case part != nil: // by the application's handle, from a handler
		r.runInHandlerTx(db, operation, handler)
	case handler != nil: // from a handler, to another database or transaction
		if !handler.AllowForeignWrites && !isRead(db, operation) && !inheritedFromGoroutine(db.Statement.Context) {
			_ = db.AddError(handler.rejectStatement(db, operation, handler.ForeignWriteReason()))
		}
	case ConnReserved(gormconn.ConnOf(db)) && !isRead(db, operation):
		_ = db.AddError(store.Unsupported("a write on the connection of a handler's transaction, beside that"))
	}
}

// ForeignWriteReason is why a write that does not go to the handler's transaction is refused.
func (s *Scope) ForeignWriteReason() string {
	if s.Tx == nil {
		return "it comes from a function of WithBefore, which may run again, and no rollback would undo it; write in the handler, or use the context of idempotency.WithoutScope if that is meant"
	}
	return ReasonForeignWrite
}

// ReasonForeignWrite is why a write to another database is refused.
const ReasonForeignWrite = "it goes to another pool or transaction than the handler's, and would not be undone with the handler; share one pool, or use the context of idempotency.WithoutScope if that is meant"

// runInRootTx is for a statement on the handle of whoever has begun the transaction. The statement goes straight to the
// connection, as long as nobody else uses the transaction.
func (r Router) runInRootTx(db *gorm.DB, operation string, part *sharedtx.Subtx) {
	t := part.Transaction()
	if t.Shared() {
		part = innermost(db.Statement.Context, part)
	}
	r.rejectOrphan(db, operation, part)
	if db.Error == nil {
		_ = db.AddError(cmp.Or(t.StopCause(), r.checkAllowed(part, db, operation)))
	}
	text := db.Statement.SQL.String()
	// What a plugin has wrapped stays on its connection, but for a savepoint: that may undo what others do, who have to
	// know. Rows are read after the statement, maybe while others write.
	free := gormconn.IsUnwrapped(db.Statement.ConnPool) || t.Dialect.Syntax().IsSavepoint(text)
	needsPool := operation == "row" || escapesTimeout(OwnerOf(part), db)
	if (!free || !needsPool) && t.BeginDirect(!free) {
		if text != "" {
			part.RecordSavepoint(text)
		}
		return
	}
	useSubtx(db, part)
}

// after accounts for a statement that went straight to the connection.
func after(db *gorm.DB) {
	if Idle() || db.DryRun {
		return
	}
	t := transactionOf(gormconn.ConnOf(db))
	if t == nil {
		return
	}
	query := db.Statement.SQL.String()
	t.EndDirect(t.Shared() && (db.Error != nil || !t.Dialect.Syntax().IsRead(query)), db.Error)
	part := t.Root()
	if t.Shared() {
		part = innermost(db.Statement.Context, part)
	}
	if s := OwnerOf(part); s != nil && query != "" { // Without SQL, an error comes from a hook and not from the database.
		err := db.Error
		if errors.Is(err, gorm.ErrRecordNotFound) {
			err = nil
		}
		s.StatementDone(db.Statement.Context, sharedtx.Statement{Query: query, Args: db.Statement.Vars}, err)
	}
}

// runInNestedTx is for a statement on a handle that is in a part of the handler's work already.
func (r Router) runInNestedTx(db *gorm.DB, operation string, part *sharedtx.Subtx) {
	inner := innermost(db.Statement.Context, part)
	r.rejectOrphan(db, operation, inner)
	if db.Error == nil {
		_ = db.AddError(r.checkAllowed(part, db, operation))
	}
	if db.Error != nil || !gormconn.IsUnwrapped(db.Statement.ConnPool) {
		return
	}
	if inner != part {
		useSubtx(db, inner)
		return
	}
	db.Statement.ConnPool = gormconn.ConnOf(db) // without GORM's prepared statements, which belong to the pool
}

// useSubtx has a statement run on a part's own handle.
func useSubtx(db *gorm.DB, part *sharedtx.Subtx) {
	switch tx, err := part.Tx(); {
	case err == nil:
		db.Statement.ConnPool = tx
	case OwnerOf(part) == nil: // The last call in the caller's transaction has just returned, so the statement stays on that.
	default:
		_ = db.AddError(err)
	}
}

// runInHandlerTx is for a statement on a handle of the application's own.
func (r Router) runInHandlerTx(db *gorm.DB, operation string, handler *Scope) {
	r.rejectOrphan(db, operation, handler.Subtx)
	if db.Error != nil {
		return
	}
	if handler.InStatement() { // a read stays outside: the connection is taken
		if !isRead(db, operation) {
			_ = db.AddError(handler.rejectStatement(db, operation, "it comes from a Valuer, Scanner or serializer of another statement, which has not ended"))
		}
		return
	}
	_ = db.AddError(r.checkAllowed(handler.Subtx, db, operation))
	if _, pool := gormconn.ConnOf(db).(*sql.DB); pool && !gormconn.IsUnwrapped(db.Statement.ConnPool) {
		return // a plugin has wrapped the pool, which finds the handler by itself
	}
	if !handler.attachStatement(db) {
		r.route(db, operation)
	}
}

// useResolverSource leads a statement to the pool to which gorm.io/plugin/dbresolver sends the writes of its table. What a
// handler reads has to come from there: a replica does not have what the handler has written.
func useResolverSource(db *gorm.DB) bool {
	resolve := db.Callback().Query().Get("gorm:db_resolver")
	if resolve == nil || gormconn.InTransaction(gormconn.ConnOf(db)) {
		return false
	}
	db.Statement.Settings.Delete("gorm:db_resolver:read")
	db.Statement.Settings.Store("gorm:db_resolver:write", struct{}{})
	db.Statement.ConnPool = db.ConnPool
	resolve(db)
	return true
}
