package gormconn

import (
	"context"
	"database/sql"
	"database/sql/driver"
)

// Pool replaces the application's *sql.DB in its *gorm.DB, because GORM has no callback for Begin. It behaves like the
// *sql.DB, except that a call with a handler's context, or from its goroutine, runs in the handler's transaction.
// Package txscope provides the functions that do the routing.
type Pool struct {
	*sql.DB

	// ResolveFunc returns the pool that a call must run on, and a function to call afterwards. ctx is nil when GORM asks
	// for the underlying *sql.DB. query is empty if the call has no SQL.
	ResolveFunc func(ctx context.Context, pool *sql.DB, query string) (target *sql.DB, release func())

	// BeginTxFunc routes and begins a transaction.
	BeginTxFunc func(ctx context.Context, pool *sql.DB, opts *sql.TxOptions) (*sql.Tx, error)

	// PrepareFunc routes and prepares a statement.
	PrepareFunc func(ctx context.Context, pool *sql.DB, query string) (*sql.Stmt, error)

	// Replaces is the application's pool, if package gormtest has opened this one in its place. Otherwise it is nil.
	Replaces *sql.DB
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
	target, release := p.ResolveFunc(ctx, p.DB, query)
	defer release()
	return target.ExecContext(ctx, query, args...)
}

// QueryContext implements gorm.ConnPool.
func (p *Pool) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	target, release := p.ResolveFunc(ctx, p.DB, query)
	defer release()
	return target.QueryContext(ctx, query, args...)
}

// QueryRowContext implements gorm.ConnPool.
func (p *Pool) QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row {
	target, release := p.ResolveFunc(ctx, p.DB, query)
	defer release()
	return target.QueryRowContext(ctx, query, args...)
}

// GetDBConn implements gorm.GetDBConnector, which gorm.DB.DB uses to find the *sql.DB.
func (p *Pool) GetDBConn() (*sql.DB, error) {
	target, release := p.ResolveFunc(nil, p.DB, "")
	defer release()
	return target, nil
}

// GORM does not call the methods below. They override those of the embedded *sql.DB, which would let other callers
// bypass the handler's transaction.

func (p *Pool) Begin() (*sql.Tx, error) { return p.BeginTx(context.Background(), nil) }

func (p *Pool) Conn(ctx context.Context) (*sql.Conn, error) {
	target, release := p.ResolveFunc(ctx, p.DB, "")
	defer release()
	return target.Conn(ctx)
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

// RejectingPool returns a pool on which every call fails with err, and a function that closes it. Only a pool can put an error
// into the *sql.Row of QueryRowContext.
func RejectingPool(err error) (pool *sql.DB, release func()) {
	pool = sql.OpenDB(rejectingDriver{err: err})
	return pool, func() { _ = pool.Close() }
}

type rejectingDriver struct{ err error }

func (d rejectingDriver) Connect(context.Context) (driver.Conn, error) { return nil, d.err }
func (d rejectingDriver) Open(string) (driver.Conn, error)             { return nil, d.err }
func (d rejectingDriver) Driver() driver.Driver                        { return d }
