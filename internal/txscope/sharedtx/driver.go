package sharedtx

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"slices"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// connector makes connections that are a part of the transaction. It is their driver too, by which they are recognised.
type connector struct{ subtx *Subtx }

func (c connector) Connect(context.Context) (driver.Conn, error) { return &conn{subtx: c.subtx}, nil }
func (c connector) Driver() driver.Driver                        { return c }
func (c connector) Open(string) (driver.Conn, error)             { return &conn{subtx: c.subtx}, nil }

// SubtxOf is the part that a connection stands for: one of [Part.DB], or a transaction on that. It is nil for any other.
func SubtxOf(conn gorm.ConnPool) *Subtx {
	tx, begun := conn.(*sql.Tx)
	db, _ := conn.(*sql.DB)
	if begun && tx != nil {
		db, _ = (&gorm.DB{Config: &gorm.Config{ConnPool: tx}}).DB() // GORM finds the pool of a *sql.Tx
	}
	if db == nil {
		return nil
	}
	pool, ours := db.Driver().(connector)
	if !ours || !begun {
		return pool.subtx
	}
	asked := subtxProbe(pool) // the answer where the transaction has ended
	_, _ = tx.ExecContext(context.Background(), "", &asked)
	return asked.subtx
}

// subtxProbe is an argument that the driver answers, instead of sending a statement.
type subtxProbe struct{ subtx *Subtx }

// conn is a connection of the pool: the transaction, as one user sees it.
type conn struct {
	subtx *Subtx // whose pool this is
	begun *Subtx // the transaction that was begun on this connection, if one was
}

func (c *conn) Close() error              { return nil }
func (c *conn) Begin() (driver.Tx, error) { return c.BeginTx(context.Background(), driver.TxOptions{}) }

// CheckNamedValue leaves all values to the driver underneath.
func (c *conn) CheckNamedValue(*driver.NamedValue) error { return nil }

// BeginTx sends nothing: the first statement that writes sets a savepoint.
func (c *conn) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	t := c.subtx.t
	p, known := ctx.Value(subtxKey{}).(*Subtx)
	switch {
	case !known:
		p = &Subtx{Owner: c.subtx.Owner, SkipLabels: c.subtx.SkipLabels, t: t, parent: c.subtx, viaOtherHandle: true, ctx: ctx, readOnly: opts.ReadOnly}
	case p == c.subtx:
		c.begun = p
		return handlerTx{p}, nil
	}
	if err := t.lock(ctx); err != nil {
		return nil, err
	}
	defer t.unlock()
	if c.subtx.Owner == nil && !t.Dialect.ErrorAbortsTx() && t.endedOnServer() { // nobody has seen the errors of a caller's own statements
		t.markRollbackOnly("an error before the call has ended it", nil)
		return nil, t.RollbackCause()
	}
	if err := t.checkIsolation(ctx, sql.IsolationLevel(opts.Isolation)); err != nil {
		return nil, err
	}
	p.goroutine = GoroutineID()
	t.open = append(t.open, p)
	c.begun = p
	if !known {
		p.Enter(ctx)
	}
	return nestedTx{c}, nil
}

// checkIsolation refuses an isolation level that the transaction around does not have.
func (t *Transaction) checkIsolation(ctx context.Context, level sql.IsolationLevel) error {
	if level == sql.LevelDefault || t.Dialect.IsolationQuery() == "" {
		return nil
	}
	var err error
	has := strings.ToLower(t.Isolation.String())
	if t.Isolation == sql.LevelDefault {
		err = t.Conn.QueryRowContext(ctx, t.Dialect.IsolationQuery()).Scan(&has)
	}
	if err == nil && !strings.EqualFold(has, level.String()) {
		err = fmt.Errorf("idempotency: a transaction inside a handler has the handler's isolation level, %s, and not %v: see Config.Isolation and WithTxOptions", has, level)
		t.markRollbackOnly("a transaction was refused", err)
	}
	return err
}

// nestedTx is one inside the transaction.
type nestedTx struct{ conn *conn }

func (tx nestedTx) Commit() error { return tx.end((*Subtx).commit) }

func (tx nestedTx) Rollback() error {
	return tx.end(func(p *Subtx) error { p.rollback(); return p.t.RollbackCause() })
}

func (tx nestedTx) end(how func(*Subtx) error) error {
	p := tx.conn.begun
	tx.conn.begun = nil
	if !p.isHandler {
		p.Leave()
		p.Finish(nil)
		defer p.Close() // After the connection is given back: Close waits for p's running statements.
	}
	t := p.t
	if err := t.lock(context.Background()); err != nil {
		return err
	}
	defer t.unlock()
	if !slices.Contains(t.open, p) {
		return sql.ErrTxDone // its context has ended, and the transaction with it
	}
	err := how(p)
	if !p.isHandler || t.RollbackCause() != nil {
		return err
	}
	return errors.Join(err, t.releaseUnowned(context.Background())) // a batch of calls must not pile up savepoints
}

// handlerTx is a part's own transaction, which ends with the handler.
type handlerTx struct{ subtx *Subtx }

func (tx handlerTx) Commit() error { return tx.Rollback() }

func (tx handlerTx) Rollback() error {
	p := tx.subtx
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	if p.tx == nil {
		return nil // the handler has returned
	}
	p.t.markRollbackOnly("the handler has committed or rolled back its own transaction, which ends when the handler returns", nil)
	return p.t.RollbackCause()
}

// Prepare implements driver.Conn. Nothing is prepared: the driver underneath has its own way with statements. GORM's
// cache would keep the statement for others, who could not use it.
func (c *conn) Prepare(query string) (driver.Stmt, error) {
	if gormconn.CachesStatement() {
		err := errors.New("idempotency: " + gormconn.ReasonBypassesTx)
		c.subtx.t.markRollbackOnly("a statement was refused", err)
		return nil, err
	}
	if sqltext.IsCopy(query) {
		return &copyIn{stmt: stmt{conn: c, query: query}}, nil
	}
	return stmt{conn: c, query: query}, nil
}

type stmt struct {
	driver.Stmt // nil: its Exec and Query are for callers that have no contexts

	conn  *conn
	query string
}

func (s stmt) Close() error  { return nil }
func (s stmt) NumInput() int { return -1 }

func (s stmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	return s.conn.ExecContext(ctx, s.query, args)
}

func (s stmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	return s.conn.QueryContext(ctx, s.query, args)
}

// ExecContext implements driver.ExecerContext.
func (c *conn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	if len(args) == 1 {
		if asked, ok := args[0].Value.(*subtxProbe); ok {
			asked.subtx = c.begun
			return driver.ResultNoRows, nil
		}
	}
	var result sql.Result = driver.RowsAffected(0) // of a savepoint
	arguments := sqlArgs(args)
	ctx, done := c.supervise(ctx, query, arguments)
	err := c.run(ctx, query, func(p *Subtx, reads bool) (err error) {
		result, err = p.t.Conn.ExecContext(ctx, query, arguments...)
		return err
	})
	done(err)
	return result, err
}

// QueryContext implements driver.QueryerContext. What a statement that writes returns is read at once: only then is it
// known to have succeeded.
func (c *conn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	arguments := sqlArgs(args)
	ctx, done := c.supervise(ctx, query, arguments)
	answer := &rows{}
	streaming := false
	err := c.run(ctx, query, func(p *Subtx, reads bool) error {
		found, err := p.t.Conn.QueryContext(ctx, c.queryToSend(query), arguments...)
		if err != nil {
			return err
		}
		if err := answer.open(p, found); err != nil {
			return err
		}
		if reads {
			streaming = true
			answer.done = done
			p.t.streaming = answer
			return nil
		}
		return answer.bufferAll()
	})
	if !streaming {
		done(err)
	}
	if err != nil {
		return nil, err
	}
	return answer, nil
}

// run runs a statement in the transaction of this connection, or as a part of its own.
func (c *conn) run(ctx context.Context, query string, send func(p *Subtx, reads bool) error) error {
	p := c.begun
	if p == nil {
		p = &Subtx{Owner: c.subtx.Owner, t: c.subtx.t, parent: c.subtx, viaOtherHandle: true, isStatement: true}
	}
	t := p.t
	if err := t.lock(ctx); err != nil {
		return err
	}
	verb, name, savepoint := t.Dialect.Syntax().ParseSavepoint(query)
	reads := savepoint || t.Dialect.Syntax().ChangesNothing(query)
	if !reads || !savepoint && t.treatsReadAsLock(p) {
		if err := t.acquireWriteAccess(ctx, p, query); err != nil {
			return err
		}
	}
	defer t.unlock()
	if savepoint && !p.isStatement {
		return p.execSavepoint(ctx, verb, name)
	}
	if word, ends := t.Dialect.TxControl(query); ends {
		err := fmt.Errorf("idempotency: %s inside a handler, whose transaction ends when it returns", word)
		t.markRollbackOnly("a statement was refused", err)
		return err
	}
	if p.readOnly && !t.Dialect.Syntax().IsRead(query) {
		return errors.New("idempotency: a write in a transaction that was begun as read-only")
	}
	if !reads {
		if err := p.rejectIfLate(query); err != nil {
			return err
		}
	}
	err := t.run(ctx, p, reads, func() error { return send(p, reads) })
	if p.isStatement {
		t.savepoints.disown(p)
	}
	return err
}

func sqlArgs(args []driver.NamedValue) []any {
	values := make([]any, len(args))
	for i, arg := range args {
		if values[i] = arg.Value; arg.Name != "" {
			values[i] = sql.Named(arg.Name, arg.Value)
		}
	}
	return values
}
