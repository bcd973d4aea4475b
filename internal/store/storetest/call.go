package storetest

import (
	"context"
	"database/sql"
	"testing"
	"time"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/pipehint"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// mode is one of the ways in which the library asks a store for transactions.
type mode struct {
	name      string
	joined    bool
	isolation sql.IsolationLevel
}

var (
	standalone = mode{name: "Standalone", isolation: sql.LevelReadCommitted}

	// joined is a call in the application's transaction, whose isolation level the library does not know.
	joined = mode{name: "Joined", joined: true, isolation: sql.LevelDefault}

	standaloneModes = []mode{standalone, {name: "StandaloneAtDefaultLevel", isolation: sql.LevelDefault}}
	joinedModes     = []mode{joined, {name: "JoinedAtReadCommitted", joined: true, isolation: sql.LevelReadCommitted}}
)

// inModes returns a test that runs test once in each mode. The runs share a database, so each has its own source and
// an empty table "effects".
func inModes(modes []mode, test func(f *fixture)) func(f *fixture) {
	return func(parent *fixture) {
		for _, mode := range modes {
			parent.Run(mode.name, func(t *testing.T) {
				f := *parent
				f.T = t
				f.store = f.config.NewStore(store.Table{Name: store.DefaultTable})
				f.source = mode.name
				f.mode = mode
				f.exec(f.pool, "DELETE FROM effects")
				test(&f)
			})
		}
	}
}

// call holds the settings of one call of the library. A test may change them before it calls begin.
type call struct {
	f *fixture

	ctx       context.Context
	store     store.Store
	mode      mode
	conn      txBeginner
	logger    logger.Interface
	retention time.Duration
	timeout   time.Duration

	// parent is the application's transaction for a joined call. If it is nil, begin begins one on conn.
	parent *sql.Tx
}

// newCall returns a call in the test's mode.
func (f *fixture) newCall() *call {
	return &call{
		f:         f,
		ctx:       f.ctx,
		store:     f.store,
		mode:      f.mode,
		conn:      f.pool,
		logger:    logger.Discard,
		retention: defaultRetention,
	}
}

// newRivalCall returns a call that runs while another transaction is writing.
func (f *fixture) newRivalCall() *call {
	f.Helper()
	c := f.newCall()
	c.conn = f.rivalConn()
	return c
}

// begin begins a transaction in the test's mode.
func (f *fixture) begin() *attempt {
	f.Helper()
	return f.newCall().begin()
}

// hold claims a key in a standalone transaction, and leaves that open.
func (f *fixture) hold(key store.Key) *attempt {
	f.Helper()
	c := f.newCall()
	c.mode = standalone
	holder := c.begin()
	holder.mustClaim(key)
	return holder
}

// deliver commits a key with responseOf(key) in a standalone transaction, and returns the row that it must have.
func (f *fixture) deliver(key store.Key) store.Row {
	f.Helper()
	holder := f.hold(key)
	holder.commit(key, responseOf(key))
	return completeRow(key, holder.claimedAt, responseOf(key))
}

func completeRow(key store.Key, claimedAt time.Time, response store.Response) store.Row {
	return store.Row{Digest: digestOf(key), Response: response, ClaimedAt: claimedAt, Complete: true}
}

// begin begins the call's transaction. It is rolled back when the test ends, unless it has ended before.
func (c *call) begin() *attempt {
	c.f.Helper()
	if !c.mode.joined {
		return c.beginWith(c.standaloneBeginner())
	}
	if c.parent == nil {
		c.parent = c.f.beginTx(c.conn, c.mode.isolation)
	}
	return c.beginWith(c.joinedBeginner())
}

func (c *call) beginWith(beginner store.Beginner) *attempt {
	c.f.Helper()
	tx, err := beginner.Begin(c.ctx, time.Now())
	c.f.noError("Begin", err)
	a := &attempt{Tx: tx, f: c.f, parent: c.parent}
	c.f.Cleanup(func() {
		if !a.ended {
			_ = tx.Rollback()
		}
	})
	return a
}

func (c *call) claimParams() store.ClaimParams {
	return store.ClaimParams{
		Logger:    c.logger,
		Retention: c.retention,
		Pool:      c.f.pool,
		Conn:      c.conn,
		Isolation: c.mode.isolation,
	}
}

func (c *call) standaloneBeginner() store.Beginner {
	params := store.StandaloneParams{ClaimParams: c.claimParams(), Timeout: c.timeout}
	if pool, ok := c.conn.(*sql.DB); ok {
		params.Pipelined = pipehint.Supports(pool)
	}
	return c.store.Standalone(params)
}

// joinedBeginner creates savepoints in c.parent the way the library does.
func (c *call) joinedBeginner() store.Beginner {
	shared := &sharedtx.Transaction{Conn: c.parent, Dialect: c.store, Traits: c.store.Traits(), Isolation: c.mode.isolation}
	root := shared.Root()
	c.f.Cleanup(root.Close)

	params := store.JoinedParams{ClaimParams: c.claimParams()}
	params.Conn = c.parent
	params.Savepoint = func() (*sql.Tx, error) {
		subtx, tx, err := root.Begin(c, false)
		if err != nil {
			return nil, err
		}
		c.f.Cleanup(subtx.Close)
		return tx, nil
	}
	return c.store.Joined(params)
}

// attempt is an open store.Tx. Its lower-case methods fail the test on an error.
type attempt struct {
	store.Tx

	f *fixture

	// parent is the application's transaction. It is nil for a standalone call.
	parent *sql.Tx

	// claimedAt is the time that the last mustClaim returned.
	claimedAt time.Time

	ended bool
}

func (a *attempt) claim(key store.Key) store.KeyState {
	a.f.Helper()
	state, err := a.Claim(key, digestOf(key))
	a.f.noError("Claim", err)
	return state
}

// mustClaim claims a key that must be free.
func (a *attempt) mustClaim(key store.Key) {
	a.f.Helper()
	state := a.claim(key)
	if state.Status != store.Claimed {
		a.f.Fatalf("Claim of %v: got %v, want %v", key, state.Status, store.Claimed)
	}
	a.claimedAt = state.Row.ClaimedAt
}

func (a *attempt) peek(key store.Key) store.KeyState {
	a.f.Helper()
	state, err := a.Peek(key)
	a.f.noError("Peek", err)
	return state
}

func (a *attempt) find(key store.Key) *store.Row {
	a.f.Helper()
	row, err := a.Find(key)
	a.f.noError("Find", err)
	return row
}

// commitOnly commits the attempt, and leaves the application's transaction open.
func (a *attempt) commitOnly(key store.Key, response store.Response) {
	a.f.Helper()
	a.f.noError("Commit", a.Commit(key, response))
	a.ended = true
}

// commit commits the attempt, and then the application's transaction if there is one.
func (a *attempt) commit(key store.Key, response store.Response) {
	a.f.Helper()
	a.commitOnly(key, response)
	a.commitParent()
}

// rollbackOnly rolls the attempt back, and leaves the application's transaction open.
func (a *attempt) rollbackOnly() {
	a.f.Helper()
	a.ended = true
	a.f.noError("Rollback", a.Rollback())
}

// rollback rolls the attempt back. It then commits the application's transaction if there is one, so that anything
// that the rollback has missed becomes visible.
func (a *attempt) rollback() {
	a.f.Helper()
	a.rollbackOnly()
	a.commitParent()
}

func (a *attempt) commitParent() {
	a.f.Helper()
	if a.parent != nil {
		a.f.noError("commit the application's transaction", a.parent.Commit())
	}
}

// traceFunc is a logger that is called after each statement.
type traceFunc func(query string)

func (fn traceFunc) LogMode(logger.LogLevel) logger.Interface { return fn }
func (traceFunc) Info(context.Context, string, ...any)        {}
func (traceFunc) Warn(context.Context, string, ...any)        {}
func (traceFunc) Error(context.Context, string, ...any)       {}

func (fn traceFunc) Trace(_ context.Context, _ time.Time, statement func() (string, int64), _ error) {
	query, _ := statement()
	fn(query)
}
