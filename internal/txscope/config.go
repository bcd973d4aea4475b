package txscope

import (
	"context"
	"time"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Config is what a call tells its scope.
type Config struct {
	Call Call
	// Key is the call's idempotency key.
	Key   Key
	Store store.Store
	// Logger is that of the call's handle.
	Logger logger.Interface
	// Warnings is shared by the calls of one plugin.
	Warnings *Warnings

	// These functions build the public errors, whose types the root package declares so that its godoc shows their fields.
	RejectionError func(key store.Key, operation, table, reason string) error
	IsolationError func(cause string) error

	// ContextOnly keeps statements from finding the handler through their goroutine.
	ContextOnly bool
	// Timeout limits the handler's run time. Zero means no limit.
	Timeout time.Duration
	// Queue has the duplicates that wait in this process. It is nil in a batch.
	Queue Queue
	// GuardsIsolation reports that the application has not chosen a level for the call's own transaction. See isolation.go.
	GuardsIsolation bool
	// CallerErr returns the error of the caller's context. It is nil unless the handler's context outlives that context.
	CallerErr func() error
	// UntracedCtx is the caller's context as it was before Config.Trace added to it, or nil without that hook. Contexts
	// that derive from it count as the caller's, although they lack the hook's values.
	UntracedCtx context.Context
}

// Call collects what a handler leaves to its call. The handler's code finds it through the scope.
type Call interface {
	// Respond sets the response. It is discarded if the work of subtx is rolled back.
	Respond(subtx *sharedtx.Subtx, response store.Response) error

	// AfterCommit registers fn with the call that commits the transaction, and uses onRollback to discard it again.
	AfterCommit(fn func(context.Context), onRollback func(discard func())) error
}

// Queue is a *delivery.Delivery.
type Queue interface {
	// LeaveQueue lets other deliveries of the event proceed, although the handler has not returned.
	LeaveQueue()
}

// OutlastingContext is what the HTTP and gRPC entry points pass to a call, so that it can finish after its client has left. The
// handler may still write with the request's own context. If that write fails, so does the delivery, even if the handler ignores it.
type OutlastingContext interface {
	context.Context

	// CallerErr returns the error of the request's context.
	CallerErr() error
}

// isLibraryWrite reports whether query writes to the table of the keys or of the inbox. Such statements work at any level.
func (c *Config) isLibraryWrite(query string) bool {
	var keys store.Table
	keys.Schema, keys.Name = splitTable(c.Key.Table)
	table := sqltext.WrittenTable(query)
	return table == c.Key.Table || table == keys.Inbox().String()
}

// isPlainRead reports whether query changes nothing. It is empty for a call that has no SQL, such as Begin.
func (c *Config) isPlainRead(query string) bool {
	return query != "" && c.Store.Syntax().ChangesNothing(query)
}

// mayWrite is also true for a SELECT that calls an unknown function, except on SQLite, which has no stored functions.
func (c *Config) mayWrite(query string) bool {
	syntax := c.Store.Syntax()
	switch {
	case query == "":
		return true
	case syntax.IsSavepoint(query):
		return false
	case !c.Store.HasRowLocks():
		return !syntax.IsRead(query)
	}
	return !syntax.ChangesNothing(query)
}

// changedRows reports whether a statement that has succeeded evidently inserts, updates or deletes, and may have found a row.
func (c *Config) changedRows(statement sharedtx.Statement) bool {
	syntax := c.Store.Syntax()
	foundNothing := statement.NoRows && syntax.CountsItsRows(statement.Query)
	return syntax.ModifiesRows(statement.Query) && !foundNothing
}
