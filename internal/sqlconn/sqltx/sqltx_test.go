package sqltx_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
)

func TestDiscardOnEnd(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		use      func(*sql.Tx)
		wantOpen int
	}{
		"discarded":     {use: func(tx *sql.Tx) { sqltx.DiscardOnEnd(tx) }, wantOpen: 0},
		"embedded":      {use: func(tx *sql.Tx) { sqltx.DiscardOnEnd(&struct{ *sql.Tx }{tx}) }, wantOpen: 0},
		"kept":          {use: func(tx *sql.Tx) { sqltx.DiscardOnEnd(tx)() }, wantOpen: 1},
		"one of two":    {use: func(tx *sql.Tx) { sqltx.DiscardOnEnd(tx); sqltx.DiscardOnEnd(tx)() }, wantOpen: 0},
		"kept too late": {use: func(tx *sql.Tx) { defer sqltx.DiscardOnEnd(tx)(); _ = tx.Commit() }, wantOpen: 0},
		"already ended": {use: func(tx *sql.Tx) { _ = tx.Commit(); sqltx.DiscardOnEnd(tx) }, wantOpen: 1},
		"unknown type":  {use: func(*sql.Tx) { sqltx.DiscardOnEnd(struct{}{})() }, wantOpen: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			pool, tx := begin(t)
			test.use(tx)
			_ = tx.Rollback()
			if open := pool.Stats().OpenConnections; open != test.wantOpen {
				t.Errorf("got %d open connections, want %d", open, test.wantOpen)
			}
		})
	}
}

func begin(t *testing.T) (*sql.DB, *sql.Tx) {
	t.Helper()
	pool := sql.OpenDB(connector{})
	t.Cleanup(func() { _ = pool.Close() })
	tx, err := pool.BeginTx(t.Context(), nil)
	if err != nil {
		t.Fatal(err)
	}
	return pool, tx
}

// connector opens connections that can only begin and end transactions. The package depends on database/sql alone, and
// go mod tidy in an application would download any driver that these tests import.
type connector struct{ driver.Connector }

func (connector) Connect(context.Context) (driver.Conn, error) { return conn{}, nil }

type conn struct{ driver.Conn }

func (c conn) Begin() (driver.Tx, error) { return c, nil }
func (conn) Commit() error               { return nil }
func (conn) Rollback() error             { return nil }
func (conn) Close() error                { return nil }
