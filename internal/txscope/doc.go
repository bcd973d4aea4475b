// Package txscope routes GORM statements to the transaction of the handler that they come from, so that code with a
// *gorm.DB of its own, such as a global one, commits and rolls back with the handler.
//
// A [Scope] is one call of Do and its handler. A [sharedtx.Subtx] is a unit of work that commits or rolls back as a
// whole: a handler's work, or a transaction nested in it. A handle is a *gorm.DB.
//
// # Which transaction does a statement run in?
//
// Rules 1 to 3 find the statement's handler, and the first that applies wins. Rules 4 to 6 decide where the statement
// runs. findSubtx, in route.go, applies them. They cover only handles on which the plugin is registered.
//
//  1. Connection. If the handle is in a handler's transaction, like the handler's tx, or in a transaction nested in
//     that, the statement stays in that transaction. If it comes from a nested handler that uses the outer handle, it
//     counts as the nested handler's work (innermost).
//  2. Context. If the statement's context derives from a handler's, the statement comes from that handler. If it derives
//     from [Detach], which implements WithoutScope, the statement comes from no handler ([FromContext]).
//  3. Goroutine. If a handler started the goroutine, the statement comes from that handler, unless its context
//     recognisably belongs to other work (scopeByGoroutine). If the goroutine is running a handler, the statement comes
//     from it whatever the context (runningScope). Config.ContextOnly disables this rule.
//  4. Same pool. If rule 2 or 3 found a handler, and the handle uses that handler's pool, the statement runs in the
//     handler's transaction (Router.runInHandlerTx). If the handler has merely started its goroutine, that is a guess, on which
//     only an early read joins (guess.go).
//  5. Another pool or transaction. If rule 2 or 3 found a handler, but the handle uses another pool or is in an
//     unrelated transaction, the statement cannot join. A read runs on its own connection. A write is rejected, unless
//     only an inherited goroutine, and not the context, links it to the handler (Router.checkForeign).
//  6. No handler. The statement runs as it would without the plugin (Router.checkOutside).
//
// There are four exceptions:
//
//   - Under rule 1, a write is rejected if its context or its goroutine is that of a handler in another transaction.
//   - After a handler has returned, its statements wait for its transaction to end. They then belong to the enclosing
//     handler, or to none ([FromContext]). If the handler was rolled back, late writes are rejected (late.go).
//   - A handler must not end its transaction or write to the idempotency_keys table (Router.checkAllowed).
//   - A statement from code that the driver calls, such as UnmarshalJSON, cannot join, because the connection is busy
//     with another. A read runs outside the transaction, and a write is rejected ([Scope.InStatement]).
//
// Begin, and other direct calls on the pool, follow the same rules to find a handler (resolvePool). So does a call of
// Do, except that it is standalone if a handler merely started its goroutine (placeCall).
//
// # Files
//
// Routing:
//
//   - route.go applies the rules above. Read it first.
//   - callbacks.go registers the GORM callbacks that call it, and pool.go handles the calls for which GORM has none.
//   - attach.go moves a statement into its handler's transaction for rule 4, and a reused chain out of it again.
//   - context.go has the context keys of rule 2. inherited.go and original_context.go implement rule 3.
//   - guess.go delays or rejects a statement that may belong to another request.
//   - database.go tells rule 4 from rule 5, also for handles that share a gorm.Config, and resolver.go for dbresolver.
//   - reject.go rejects what a handler must not do, and late.go rejects writes after a handler has failed.
//   - two_handlers.go rejects one handler's write in the transaction of another.
//   - begin.go rejects the statements that follow a failed Begin, whose Commit would end a caller's transaction.
//   - escaped.go logs the writes that a rollback cannot reach.
//
// The life of a call:
//
//   - enter.go decides where a call runs, before.go runs its WithBefore function, and scope.go its handler. [Scope] lists its parts.
//   - registry.go tracks the running handlers, their goroutines and their transactions, keys.go the idempotency keys that
//     they hold, and reserved_conn.go the single connections that they use.
//   - findings.go gives package verdict its evidence. transient.go, expired.go and writes.go collect the failed statements, and
//     watch.go those of a function outside a transaction. result.go reports the outcome.
//   - cancelled_rollback.go rolls back a transaction on the handler's tx whose context the handler has cancelled.
//   - session_locks.go finds a lock of the database session that is released before the writes under it commit.
//   - timeout.go limits a handler's run time.
//
// internals.go probes what the library uses of Go and GORM beyond their public API.
//
// # Imports
//
// The package may import GORM, its own subpackages, sharedtx, goroutine, store, verdict, logline and the packages
// in sqlconn, but not the root package or the store of a particular database.
package txscope
