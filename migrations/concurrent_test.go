package migrations_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"strings"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgproto3"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/migrations"
)

// A deploy starts many pods, and each migrates: whatever the role's isolation level is, and through a pooler that lends
// a server connection for one transaction, where a session's lock would mean nothing.
func TestManyMigrateAtOnce(t *testing.T) {
	t.Parallel()
	for _, way := range []string{"read committed", "repeatable read", "serializable", "transaction pooler"} {
		t.Run(way, func(t *testing.T) {
			t.Parallel()
			config := emptyDatabase(t)
			pool := open(t, config)
			connector := stdlib.GetConnector(*with(config, "default_transaction_isolation", way))
			if way == "transaction pooler" {
				connector = transactionPooler{stdlib.GetConnector(*config)}
			}
			for range 3 {
				var pods sync.WaitGroup
				for range 16 {
					pods.Go(func() {
						pod := sql.OpenDB(connector)
						if err := errors.Join(migrations.Up(t.Context(), pod), migrations.Validate(t.Context(), pod), pod.Close()); err != nil {
							t.Error(err)
						}
					})
				}
				pods.Wait()
				equal(t, "versions", query(t, pool, "SELECT version_id::text FROM idempotency_goose_version ORDER BY id"), "0\n1\n2\n3")
				exec(t, pool, "DROP TABLE idempotency_keys, idempotency_goose_version")
			}
		})
	}
}

// A process that waits for its turn ends with its context. One that then finds a table with other partitions says so.
func TestWhoComesSecond(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := open(t, config)
	ok(t, migrations.Up(t.Context(), pool))
	allDown(t, pool)
	first, err := pool.Begin()
	ok(t, err)
	defer first.Rollback()
	script, err := migrations.SQL(migrations.WithPartitions(8))
	ok(t, err)
	script = strings.TrimSuffix(strings.TrimPrefix(script, "BEGIN;\n"), "COMMIT;\n")
	if _, err := first.Exec(script); err != nil {
		t.Fatal(err)
	}
	const waiting = "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database())"
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	cancelled := make(chan error, 1)
	go func() { cancelled <- migrations.Up(ctx, pool) }()
	eventually(t, pool, waiting)
	cancel()
	if err := <-cancelled; !errors.Is(err, context.Canceled) {
		t.Errorf("after cancellation: %v", err)
	}
	eventually(t, pool, "NOT "+waiting) // The server ends the cancelled statement asynchronously.

	second := make(chan error)
	go func() { second <- migrations.Up(t.Context(), pool, migrations.WithPartitions(4)) }()
	eventually(t, pool, waiting)
	ok(t, first.Commit())
	says(t, <-second, "exists with 8 partitions and not 4")
}

// A process that is killed while it waits for a handler does not keep others waiting.
func TestAKilledProcessGivesItsTurnBack(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := open(t, config)
	if query(t, pool, "SELECT (current_setting('server_version_num')::int >= 140000 AND version() LIKE '%linux%')::text") != "true" {
		t.Skip("this server does not look whether its client is there")
	}
	ok(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "DELETE FROM idempotency_goose_version WHERE version_id = 2")
	handler, err := pool.Begin()
	ok(t, err)
	defer handler.Rollback()
	_, err = handler.Exec("LOCK TABLE idempotency_keys IN ROW EXCLUSIVE MODE")
	ok(t, err)
	script, err := migrations.SQL()
	ok(t, err)
	conn, err := pgx.ConnectConfig(t.Context(), config)
	ok(t, err)
	killed, err := conn.PgConn().Hijack() // pgx would cancel the statement
	ok(t, err)
	killed.Frontend.SendQuery(&pgproto3.Query{String: script})
	ok(t, killed.Frontend.Flush())
	const turn = "EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
	eventually(t, pool, turn)
	ok(t, killed.Conn.Close())
	eventually(t, pool, "NOT "+turn)
}

// transactionPooler gives each transaction, and each statement outside of one, a server connection of its own.
type transactionPooler struct{ driver.Connector }

func (p transactionPooler) Connect(context.Context) (driver.Conn, error) {
	return &client{pooler: p.Connector}, nil
}

type serverConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

type client struct {
	pooler driver.Connector
	server serverConn // nil outside of a transaction
}

func (c *client) Prepare(string) (driver.Stmt, error) { return nil, errors.ErrUnsupported }
func (c *client) Begin() (driver.Tx, error)           { return nil, errors.ErrUnsupported }
func (c *client) Close() error                        { return nil }

// borrow returns the transaction's connection, or one for a single statement.
func (c *client) borrow(ctx context.Context) (server serverConn, giveBack func() error, err error) {
	if c.server != nil {
		return c.server, func() error { return nil }, nil
	}
	conn, err := c.pooler.Connect(ctx)
	if err != nil {
		return nil, nil, err
	}
	return conn.(serverConn), conn.Close, nil
}

func (c *client) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	server, giveBack, err := c.borrow(ctx)
	if err != nil {
		return nil, err
	}
	result, err := server.ExecContext(ctx, query, args)
	return result, errors.Join(err, giveBack())
}

func (c *client) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	server, giveBack, err := c.borrow(ctx)
	if err != nil {
		return nil, err
	}
	rows, err := server.QueryContext(ctx, query, args)
	if err != nil {
		return nil, errors.Join(err, giveBack())
	}
	return lentRows{rows, giveBack}, nil
}

type lentRows struct {
	driver.Rows
	giveBack func() error
}

func (r lentRows) Close() error { return errors.Join(r.Rows.Close(), r.giveBack()) }

func (c *client) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	server, giveBack, err := c.borrow(ctx)
	if err != nil {
		return nil, err
	}
	tx, err := server.BeginTx(ctx, opts)
	if err != nil {
		return nil, errors.Join(err, giveBack())
	}
	c.server = server
	return lentTx{tx, func() error { c.server = nil; return giveBack() }}, nil
}

type lentTx struct {
	driver.Tx
	giveBack func() error
}

func (tx lentTx) Commit() error   { return errors.Join(tx.Tx.Commit(), tx.giveBack()) }
func (tx lentTx) Rollback() error { return errors.Join(tx.Tx.Rollback(), tx.giveBack()) }
