package gormconn

import (
	"context"
	"database/sql"
)

// Pool takes the place of the application's *sql.DB in its *gorm.DB, and differs in one thing: a context of a handler,
// or a call from its goroutine, leads into the handler's transaction. GORM has no hook for Begin.
type Pool struct {
	*sql.DB

	// ResolveFunc is where a call belongs. Without a context, GORM asks for the pool itself.
	ResolveFunc func(ctx context.Context, pool *sql.DB) (at *sql.DB, done func())

	// BeginTxFunc begins a transaction where it belongs.
	BeginTxFunc func(ctx context.Context, pool *sql.DB, opts *sql.TxOptions) (*sql.Tx, error)

	// PrepareFunc prepares a statement where it belongs.
	PrepareFunc func(ctx context.Context, pool *sql.DB, query string) (*sql.Stmt, error)
}

// PrepareContext implements gorm.ConnPool.
func (p *Pool) PrepareContext(ctx context.Context, query string) (*sql.Stmt, error) {
	return p.PrepareFunc(ctx, p.DB, query)
}

// BeginTx implements gorm.TxBeginner.
func (p *Pool) BeginTx(ctx context.Context, opts *sql.TxOptions) (*sql.Tx, error) {
	return p.BeginTxFunc(ctx, p.DB, opts)
}

// ExecContext implements gorm.ConnPool.
func (p *Pool) ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error) {
	at, done := p.ResolveFunc(ctx, p.DB)
	defer done()
	return at.ExecContext(ctx, query, args...)
}

// QueryContext implements gorm.ConnPool.
func (p *Pool) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	at, done := p.ResolveFunc(ctx, p.DB)
	defer done()
	return at.QueryContext(ctx, query, args...)
}

// QueryRowContext implements gorm.ConnPool.
func (p *Pool) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	at, done := p.ResolveFunc(ctx, p.DB)
	defer done()
	return at.QueryRowContext(ctx, query, args...)
}

// GetDBConn implements gorm.GetDBConnector, by which db.DB finds the *sql.DB.
func (p *Pool) GetDBConn() (*sql.DB, error) {
	at, done := p.ResolveFunc(nil, p.DB)
	defer done()
	return at, nil
}

// The methods below are those of *sql.DB that GORM does not ask for. Without them, whoever does would pass by the
// handler.

func (p *Pool) Begin() (*sql.Tx, error) { return p.BeginTx(context.Background(), nil) }

func (p *Pool) Conn(ctx context.Context) (*sql.Conn, error) {
	at, done := p.ResolveFunc(ctx, p.DB)
	defer done()
	return at.Conn(ctx)
}

func (p *Pool) Exec(query string, args ...any) (sql.Result, error) {
	return p.ExecContext(context.Background(), query, args...)
}

func (p *Pool) Prepare(query string) (*sql.Stmt, error) {
	return p.PrepareContext(context.Background(), query)
}

func (p *Pool) Query(query string, args ...any) (*sql.Rows, error) {
	return p.QueryContext(context.Background(), query, args...)
}

func (p *Pool) QueryRow(query string, args ...any) *sql.Row {
	return p.QueryRowContext(context.Background(), query, args...)
}
