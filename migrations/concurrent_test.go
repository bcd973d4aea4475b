//go:build exhaustive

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

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// A deployment starts many pods, and each of them migrates. That must work at any default isolation level, and through a
// transaction-mode pooler, where a session-level lock would be useless.
func TestConcurrentUp(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	for _, mode := range []string{"read committed", "repeatable read", "serializable", "transaction pooler"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()
			config := emptyDatabase(t)
			pool := openPool(t, config)
			connector := stdlib.GetConnector(*withSetting(config, "default_transaction_isolation", mode))
			if mode == "transaction pooler" {
				connector = transactionPooler{Connector: stdlib.GetConnector(*config)}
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
				assertEqual(t, "versions", queryLines(t, pool, "SELECT version_id::text FROM idempotency_goose_version ORDER BY id"), "0\n1\n2\n3\n4")
				exec(t, pool, "DROP TABLE idempotency_keys, idempotency_goose_version")
			}
		})
	}
}

// An Up that waits for the lock returns when its context ends. If it gets the lock and finds that the table was created
// with different partitions, it reports that.
func TestUpWaitingForTheMigrationLock(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := openPool(t, config)
	noError(t, migrations.Up(t.Context(), pool))
	rollBackAll(t, pool)
	first, err := pool.Begin()
	noError(t, err)
	defer first.Rollback()
	script, err := migrations.SQL(migrations.WithPartitions(8))
	noError(t, err)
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
		t.Errorf("after cancellation: got %v, want context.Canceled", err)
	}
	eventually(t, pool, "NOT "+waiting) // The server ends the cancelled statement asynchronously.

	second := make(chan error)
	go func() { second <- migrations.Up(t.Context(), pool, migrations.WithPartitions(4)) }()
	eventually(t, pool, waiting)
	noError(t, first.Commit())
	assertErrorContains(t, <-second, "exists with 8 partitions, not 4")
}

// A process that is killed while it waits for a handler does not block other processes.
func TestKilledProcessReleasesTheMigrationLock(t *testing.T) {
	t.Parallel()
	config := emptyDatabase(t)
	pool := openPool(t, config)
	if queryLines(t, pool, "SELECT (current_setting('server_version_num')::int >= 140000 AND version() LIKE '%linux%')::text") != "true" {
		t.Skip("this server does not support client_connection_check_interval")
	}
	noError(t, migrations.Up(t.Context(), pool))
	exec(t, pool, "DROP TABLE idempotency_keys_failures", "DELETE FROM idempotency_goose_version WHERE version_id = 2")
	handler, err := pool.Begin()
	noError(t, err)
	defer handler.Rollback()
	_, err = handler.Exec("LOCK TABLE idempotency_keys IN ROW EXCLUSIVE MODE")
	noError(t, err)
	script, err := migrations.SQL()
	noError(t, err)
	conn, err := pgx.ConnectConfig(t.Context(), config)
	noError(t, err)
	killed, err := conn.PgConn().Hijack() // pgx would cancel the statement on close.
	noError(t, err)
	killed.Frontend.SendQuery(&pgproto3.Query{String: script})
	noError(t, killed.Frontend.Flush())
	const lockHeld = "EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"
	eventually(t, pool, lockHeld)
	noError(t, killed.Conn.Close())
	eventually(t, pool, "NOT "+lockHeld)
}

// transactionPooler uses a new server connection for each transaction, and for each statement outside a transaction.
type transactionPooler struct{ driver.Connector }

func (p transactionPooler) Connect(context.Context) (driver.Conn, error) {
	return &pooledClient{pooler: p.Connector}, nil
}

type serverConn interface {
	driver.Conn
	driver.ConnBeginTx
	driver.ExecerContext
	driver.QueryerContext
}

type pooledClient struct {
	pooler driver.Connector

	// server is nil outside a transaction.
	server serverConn
}

func (c *pooledClient) Prepare(string) (driver.Stmt, error) { return nil, errors.ErrUnsupported }
func (c *pooledClient) Begin() (driver.Tx, error)           { return nil, errors.ErrUnsupported }
func (c *pooledClient) Close() error                        { return nil }

// borrow returns the transaction's connection, or one for a single statement.
func (c *pooledClient) borrow(ctx context.Context) (server serverConn, release func() error, err error) {
	if c.server != nil {
		return c.server, func() error { return nil }, nil
	}
	conn, err := c.pooler.Connect(ctx)
	if err != nil {
		return nil, nil, err
	}
	return conn.(serverConn), conn.Close, nil
}

func (c *pooledClient) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	server, release, err := c.borrow(ctx)
	if err != nil {
		return nil, err
	}
	result, err := server.ExecContext(ctx, query, args)
	return result, errors.Join(err, release())
}

func (c *pooledClient) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	server, release, err := c.borrow(ctx)
	if err != nil {
		return nil, err
	}
	rows, err := server.QueryContext(ctx, query, args)
	if err != nil {
		return nil, errors.Join(err, release())
	}
	return borrowedRows{Rows: rows, release: release}, nil
}

type borrowedRows struct {
	driver.Rows
	release func() error
}

func (r borrowedRows) Close() error { return errors.Join(r.Rows.Close(), r.release()) }

func (c *pooledClient) BeginTx(ctx context.Context, opts driver.TxOptions) (driver.Tx, error) {
	server, release, err := c.borrow(ctx)
	if err != nil {
		return nil, err
	}
	tx, err := server.BeginTx(ctx, opts)
	if err != nil {
		return nil, errors.Join(err, release())
	}
	c.server = server
	endTx := func() error {
		c.server = nil
		return release()
	}
	return borrowedTx{Tx: tx, release: endTx}, nil
}

type borrowedTx struct {
	driver.Tx
	release func() error
}

func (tx borrowedTx) Commit() error   { return errors.Join(tx.Tx.Commit(), tx.release()) }
func (tx borrowedTx) Rollback() error { return errors.Join(tx.Tx.Rollback(), tx.release()) }
