package idempotency

import (
	"context"
	"crypto/sha256"
	"database/sql"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/clause"

	"github.com/gorm-idempotency/idempotency/internal/delivery"
	"github.com/gorm-idempotency/idempotency/internal/delivery/grace"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// call is one call of Do: what the user gave, and what the handler answers.
type call struct {
	delivery.Delivery // the protocol, whose Handler is the call itself

	plugin  *Plugin
	db      *gorm.DB // the caller's handle, with whatever conditions it carries
	ctx     context.Context
	body    []byte
	options options
	handler func(tx *gorm.DB) error

	// afterBefore replaces ctx once the function of WithBefore has succeeded.
	afterBefore *grace.Context

	store store.Store
	scope txscope.Scope // where the call is made, and what the handler works in
	tx    store.Tx      // the delivery's transaction, for its handler

	failures []store.Failure // Recorded, and not flushed yet.

	mu          sync.Mutex
	answer      store.Response
	answered    bool // Respond is refused: it was called, or a value is the answer
	afterCommit []*func(context.Context)

	// What nearly every call needs is a part of it, which saves an allocation each.
	sum       [sha256.Size]byte // where the digest is, if it has no more bytes
	statement gorm.Statement    // of the handler's handle
}

// newCall refuses whatever can be refused before any SQL.
func newCall(db *gorm.DB, source, id string, body []byte, opts []Option) (*call, error) {
	started := time.Now()
	p, err := usable(db)
	if err != nil {
		return nil, err
	}
	on, err := p.stores.For(db.Name())
	if err != nil {
		return nil, err
	}
	k := store.Key{Source: source, EventID: id}
	if err := validateKey(k); err != nil {
		return nil, err
	}
	settings, configured := p.config.Sources[source]
	if !configured {
		settings.Wait, settings.Digest = p.config.Wait, p.config.Digest
	}
	c := &call{plugin: p, store: on, db: db, ctx: db.Statement.Context, body: body, options: options{wait: max(settings.Wait, 0), digest: settings.Digest}}
	if err := c.options.collect(opts); err != nil {
		return nil, err
	}
	c.Handler, c.scope.Owner, c.scope.Dialect = c, c, on
	c.scope.Key = txscope.Key{Table: p.config.Table, Key: k}
	c.scope.AllowForeignWrites = p.config.ForeignWrites != RejectForeignWrites
	c.scope.ContextOnly = p.config.ContextOnly
	c.scope.Timeout = p.config.HandlerTimeout
	c.Key, c.Digest, c.Began = k, c.options.digest.appendStored(c.sum[:0], body), started
	return c, nil
}

// errAbandoned is what Config.Observe is told of a handler that panicked, or that runtime.Goexit ended.
var errAbandoned = errors.New("idempotency: the handler panicked or left its goroutine")

// run takes the call through the protocol, then does what has to wait for the end of the transaction.
func (c *call) run() (result *Result, err error) {
	observed := errAbandoned
	defer func() {
		c.observe(observed)
		c.recordFailure(c.Key, c.Outcome, observed)
		c.flushFailures()
		c.body, c.handler = nil, nil // whoever keeps the handler's context keeps the call, of which it is a part
	}()

	if result, err = c.deliver(); err != nil {
		err = store.WithContextError(c.ctx, err)
	}
	observed = err
	c.runAfterCommit()
	return result, err
}

// joined reports whether the call is made in a transaction, or in a handler.
func (c *call) joined() bool { return c.scope.Parent != nil }

func (c *call) deliver() (result *Result, err error) {
	if err := c.scope.Enter(c.db); err != nil {
		return nil, c.misplaced(err)
	}
	defer func() {
		if lost := c.scope.Leave(c.Outcome == delivery.Executed); lost != nil {
			result, err, c.Outcome = nil, delivery.Join(lost, err), delivery.Failed
		}
	}()
	if err := c.prepare(); err != nil {
		return nil, err
	}
	defer c.endGrace()
	row, err := c.Run(c.ctx)
	return c.result(row, err)
}

// misplaced says why a call cannot be made where it is.
func (c *call) misplaced(err error) error {
	var elsewhere *txscope.ForeignCallError
	switch {
	case errors.As(err, &elsewhere):
		return rejectForeignCall(elsewhere.Handler)
	case errors.Is(err, txscope.ErrReentrant):
		return reentrant(c.Key)
	}
	return err
}

// prepare decides how the delivery runs: in a transaction of its own, or joined to the one around it. A joined delivery
// never waits, since that would hold the caller's locks: two callers that wait for each other's key would both fail,
// after the whole wait.
func (c *call) prepare() error {
	given := store.ClaimParams{Logger: c.db.Logger, Retention: c.plugin.config.retention(c.Key.Source), Pool: gormconn.PoolOf(c.db)}
	if c.joined() {
		if c.options.txOptions != nil {
			return store.Unsupported("WithTxOptions in a transaction that has begun; pass the options to db.Transaction")
		}
		if c.options.before != nil {
			return store.Unsupported("WithBefore in a transaction that has begun; call Do outside that transaction")
		}
		around := c.scope.Parent.Transaction()
		given.Conn = around.Conn
		given.Isolation = around.Isolation
		c.Store = c.store.Joined(store.JoinedParams{ClaimParams: given, Savepoint: c.scope.Begin})
		return nil
	}
	if err := c.ctx.Err(); err != nil {
		return fmt.Errorf("idempotency: before the claim: %w", err)
	}
	if c.options.before != nil && !c.ReadOnly {
		c.Before = c.before
	}
	pipelined := false
	pool, isPool := c.scope.Conn.(*sql.DB)
	if isPool {
		var driver pipehint.Driver
		if driver, pipelined = pool.Driver().(pipehint.Driver); pipelined {
			c.scope.Standalone.Pipelined = true
			c.Share = driver.Uniform() && gormconn.IsUnwrapped(c.db.Statement.ConnPool)
		}
	}
	given.Conn = c.db.Statement.ConnPool
	given.Isolation = c.isolation()
	c.scope.WatchLockingReads = c.mayLowerIsolation()
	c.scope.Standalone.Isolation = given.Isolation
	c.Store = c.store.Standalone(store.StandaloneParams{ClaimParams: given, Timeout: transactionTimeout(c.db), Pipelined: pipelined})
	c.Wait = c.options.wait
	if !isPool { // the application's own type of pool may choose a database by the context, so its deliveries cannot queue
		return nil
	}
	c.Gate, c.Pool, c.Width = &c.plugin.gate, pool, 16 // for a pool without a limit, which could take all of the server's connections
	if limit := pool.Stats().MaxOpenConnections; limit > 0 {
		c.Width = limit
	}
	return nil
}

// Handle implements delivery.Handler.
func (c *call) Handle(tx store.Tx) (store.Response, error) {
	c.tx = tx
	conn := tx.Conn()
	if !c.joined() {
		c.scope.Standalone.Conn = gormconn.Unwrap(conn) // by which the handler's statements find the scope
	}
	ctx := c.ctx
	if c.afterBefore != nil {
		ctx = c.afterBefore
		c.scope.CallerErr = c.ctx.Err
	}
	if threshold := c.plugin.config.SlowHandlerThreshold; threshold > 0 {
		defer time.AfterFunc(threshold, c.warnOfSlowHandler).Stop()
	}
	if err := c.scope.Run(ctx, c.handlerDB(conn), c.handler); err != nil {
		return store.Response{}, err
	}
	if c.scope.MadeLockingRead() {
		c.warnOfLoweredIsolation(ctx)
	}
	return c.closeAnswer(), nil
}

func (c *call) warnOfSlowHandler() {
	c.db.Logger.Warn(WithoutScope(c.ctx), "idempotency: the handler of %v has been running for %v, and holds a connection and its locks; "+
		"check whether it waits for a mutex or another service, and consider Config.HandlerTimeout", c.Key, c.plugin.config.SlowHandlerThreshold)
}

// handlerDB makes the handler's tx as GORM's Transaction would: it keeps what the caller's handle carries, such as a
// tenant's conditions. A handle that carries nothing, as most, is made here with fewer allocations.
func (c *call) handlerDB(conn gorm.ConnPool) *gorm.DB {
	if carries(c.db) {
		tx := c.db.Session(&gorm.Session{Context: &c.scope})
		tx.Statement.ConnPool = conn
		return tx
	}
	tx := c.db.Session(&gorm.Session{NewDB: true})
	c.statement = gorm.Statement{
		DB: tx, ConnPool: conn, Context: &c.scope, Clauses: map[string]clause.Clause{},
		SkipHooks: c.db.Statement.SkipHooks, Unscoped: c.db.Statement.Unscoped,
	}
	tx.Statement = &c.statement
	return tx
}

// carries reports whether the conditions and settings of a handle's Statement count for what is done with the handle.
// GORM gives no other way to ask: a new session has the Statement of the handle that it was made of.
func carries(db *gorm.DB) bool { return number(db, cloneField) != 1 }

// transactionTimeout is GORM's limit for a transaction whose context has no deadline.
func transactionTimeout(db *gorm.DB) time.Duration { return time.Duration(number(db, timeoutField)) }

// These fields are read by reflection: clone is unexported, and GORM has DefaultTransactionTimeout since 1.30.0 only.
var cloneField, timeoutField = field("clone"), field("DefaultTransactionTimeout")

func field(name string) []int {
	found, _ := reflect.TypeFor[gorm.DB]().FieldByName(name)
	return found.Index
}

// number is the value of a field, or 0 where GORM has no such field.
func number(db *gorm.DB, field []int) int64 {
	if field == nil {
		return 0
	}
	return reflect.ValueOf(db).Elem().FieldByIndex(field).Int()
}

// closeAnswer is the answer, once and for all: what a goroutine that the handler left behind responds is refused.
func (c *call) closeAnswer() store.Response {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.answered = true
	return c.answer
}

// Matches implements delivery.Handler. The row of a digest that nobody knows any more is replayed, and a warning says
// so once.
func (c *call) Matches(digest []byte) bool {
	equal, known := c.matches(digest)
	if scheme := schemeOf(digest); !known {
		if _, warned := c.plugin.warned.LoadOrStore(scheme, true); !warned {
			c.db.Logger.Warn(c.ctx,
				"idempotency: keys were claimed with the digest %.128q, which no source is configured with: their duplicates are replayed unchecked", scheme)
		}
	}
	return equal || !known
}

// result is what the caller is told.
func (c *call) result(row store.Row, err error) (*Result, error) {
	switch c.Outcome {
	case delivery.InFlight:
		return nil, c.gaveUp()
	case delivery.Mismatch:
		return nil, mismatch(c.Key, row)
	case delivery.Failed:
		return nil, err
	}
	result := resultOf(row.Response, row.ClaimedAt)
	result.Replayed, result.Provisional = c.Outcome == delivery.Replayed, c.joined()
	return result, nil
}

func mismatch(k store.Key, earlier store.Row) error {
	return &DigestMismatchError{Source: k.Source, EventID: k.EventID, Scheme: schemeOf(earlier.Digest), ClaimedAt: earlier.ClaimedAt.UTC()}
}

// resultOf is the one way from an answer to a Result, for the first delivery as for a replay.
func resultOf(a store.Response, claimedAt time.Time) *Result {
	r := &struct { // one allocation for both
		Result

		json [1]string
	}{Result{Status: a.Status, Body: a.Body, ClaimedAt: claimedAt.UTC()}, [1]string{"application/json"}}
	switch {
	case a.Status == 0:
		r.Status = 200
	case a.Header == nil && a.Body != nil:
		r.Header = map[string][]string{"Content-Type": r.json[:]}
	case len(a.Header) > 0:
		r.Header = a.Header
	}
	return &r.Result
}

// gaveUp is the error of a call that has seen another delivery hold its key and waits no longer. A deadline
// ends the wait, as Config.Wait does; a cancelled context is a failure.
func (c *call) gaveUp() error {
	ended := c.ctx.Err()
	if errors.Is(ended, context.Canceled) {
		c.Outcome = delivery.Failed
		return fmt.Errorf("idempotency: while waiting for another delivery of the event: %w", ended)
	}
	if ended != nil {
		return fmt.Errorf("%w: %v: %w", ErrInFlight, c.Key, ended)
	}
	return fmt.Errorf("%w: %v", ErrInFlight, c.Key)
}

// runAfterCommit runs what waited for the commit, in the order of registration. A cancelled sender must not stop the
// functions.
func (c *call) runAfterCommit() {
	if c.Outcome != delivery.Executed || c.joined() {
		return
	}
	c.mu.Lock()
	waiting := c.afterCommit
	c.afterCommit = nil
	c.mu.Unlock()
	if len(waiting) == 0 {
		return
	}
	ctx := context.WithoutCancel(c.ctx)
	for _, fn := range waiting {
		if *fn != nil {
			guarded(ctx, c.db, "a function given to AfterCommit", func() { (*fn)(ctx) })
		}
	}
}

// kinds are the outcomes as Config.Observe is told them.
var kinds = map[delivery.Outcome]Kind{
	delivery.Failed: Failed, delivery.Executed: Executed, delivery.Replayed: Replayed, delivery.Mismatch: Mismatch, delivery.InFlight: InFlight,
}

func (c *call) observe(err error) {
	if c.ReadOnly {
		return
	}
	kind := kinds[c.Outcome]
	switch {
	case errors.Is(err, ErrOutcomeUnknown):
		kind = OutcomeUnknown
	case errors.Is(err, ErrSkip):
		kind = Declined
	}
	c.plugin.observe(c.ctx, c.db, Observation{
		Kind: kind, Source: c.Key.Source, EventID: c.Key.EventID,
		Duration: time.Since(c.Began), Waited: c.Waited, Provisional: c.joined(), Err: err,
	})
}

// observe tells Config.Observe, after the transaction has ended. A panic there is logged and changes nothing: the
// effect is already committed or already undone. Its writes are not the handler's.
func (p *Plugin) observe(ctx context.Context, db *gorm.DB, observation Observation) {
	if p.config.Observe == nil {
		return
	}
	ctx = WithoutScope(ctx)
	guarded(ctx, db, "Config.Observe", func() { p.config.Observe(ctx, observation) })
}

// guarded runs a user's function that must not change the outcome any more.
func guarded(ctx context.Context, db *gorm.DB, name string, fn func()) {
	defer func() {
		if panicked := recover(); panicked != nil {
			// The panic's type alone: its text may hold a payload.
			db.Logger.Error(ctx, "idempotency: %s panicked with a %T", name, panicked)
		}
	}()
	fn()
}
