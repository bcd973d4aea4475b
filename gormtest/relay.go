package gormtest

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
	"sync"
)

// relay is a driver that tells the recorder each request, and breaks where that says. Its connections are borrowed from
// the user's pool: a new one to a SQLite in memory would be another database.
type relay struct {
	*Recorder

	closed context.Context
	close  context.CancelFunc
}

func (r *Recorder) byRelay() error {
	closed, cancel := context.WithCancel(context.Background())
	r.pool = sql.OpenDB(relay{r, closed, cancel})
	r.pool.SetMaxIdleConns(0) // the journal may need the only connection
	return nil
}

func (r relay) Driver() driver.Driver { return r.theirs.Driver() }

// Close takes the connections from code that still runs, whose locks would be in the way.
func (r relay) Close() error { r.close(); return nil }

func (r relay) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := r.theirs.Conn(ctx)
	if err != nil {
		return nil, err
	}
	l := &link{recorder: r.Recorder, conn: conn, id: r.links.Add(1)}
	context.AfterFunc(r.closed, func() { _ = l.Close() })
	return l, nil
}

// link is a connection, and its transaction.
type link struct {
	driver.Conn // nil: its Begin is for callers that have no contexts

	recorder *Recorder
	id       uint32

	mu   sync.Mutex // the relay may be closed at any time
	conn *sql.Conn
	rows []*sql.Rows // which keep conn from being closed
	tx   *sql.Tx
}

func (l *link) CheckNamedValue(*driver.NamedValue) error { return nil }
func (l *link) IsValid() bool                            { return false } // so nobody gets one that is broken
func (l *link) Prepare(text string) (driver.Stmt, error) { return prepared{link: l, text: text}, nil }
func (l *link) Commit() error                            { return l.send("commit", l.tx.Commit) }
func (l *link) Rollback() error                          { return l.send("rollback", l.tx.Rollback) }

func (l *link) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.cut(nil)
}

// cut undoes what is not committed, as a server does when a connection breaks.
func (l *link) cut(discard error) error {
	for _, open := range l.rows {
		open.Next() // only now SQLite carries a query out
		_ = open.Close()
	}
	if l.tx != nil {
		_ = l.tx.Rollback()
	}
	_, _ = l.conn.ExecContext(context.Background(), rollback)
	l.recorder.release(l.id)
	_ = l.conn.Raw(func(any) error { return discard })
	return l.conn.Close()
}

func (l *link) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	return l, l.send(begin, func() error {
		tx, err := l.conn.BeginTx(context.WithoutCancel(ctx), &sql.TxOptions{Isolation: sql.IsolationLevel(opts.Isolation), ReadOnly: opts.ReadOnly})
		l.tx = tx
		return err
	})
}

func (l *link) send(text string, request func() error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.recorder.sent(l.id, text)
	c := l.recorder.crashes()
	if c == nil {
		return request()
	}
	if c.after {
		_ = request()
	}
	_ = l.cut(l.recorder.discard)
	return errBroken
}

type prepared struct {
	driver.Stmt // nil, as a link's Conn

	link *link
	text string
}

func (p prepared) Close() error  { return nil }
func (p prepared) NumInput() int { return -1 }

func (p prepared) ExecContext(ctx context.Context, args []driver.NamedValue) (result driver.Result, err error) {
	err = p.link.send(p.text, func() error { result, err = p.link.conn.ExecContext(ctx, p.text, values(args)...); return err })
	if err == nil && p.link.recorder.claims(Statement{Text: p.text}) {
		won, _ := result.RowsAffected()
		p.link.recorder.hold(p.link.id, keyOf(values(args)), won)
	}
	return result, err
}

func (p prepared) QueryContext(ctx context.Context, args []driver.NamedValue) (_ driver.Rows, err error) {
	var r rows
	err = p.link.send(p.text, func() error {
		if r.Rows, err = p.link.conn.QueryContext(ctx, p.text, values(args)...); err == nil { //nolint:rowserrcheck // Next does
			p.link.rows = append(p.link.rows, r.Rows)
			r.types, err = r.ColumnTypes()
		}
		return err
	})
	return r, err
}

func values(args []driver.NamedValue) (all []any) {
	for _, arg := range args {
		if arg.Name != "" {
			arg.Value = sql.Named(arg.Name, arg.Value)
		}
		all = append(all, arg.Value)
	}
	return all
}

type rows struct {
	*sql.Rows

	types []*sql.ColumnType
}

func (r rows) Columns() []string                       { names, _ := r.Rows.Columns(); return names }
func (r rows) ColumnTypeScanType(i int) reflect.Type   { return r.types[i].ScanType() }
func (r rows) ColumnTypeDatabaseTypeName(i int) string { return r.types[i].DatabaseTypeName() }

func (r rows) Next(row []driver.Value) error {
	if !r.Rows.Next() {
		return cmp.Or(r.Err(), io.EOF)
	}
	into := make([]any, len(row))
	for i := range row {
		into[i] = (*any)(&row[i])
	}
	return r.Scan(into...)
}
