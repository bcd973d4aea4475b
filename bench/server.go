package main

import (
	"context"
	"crypto/rand"
	_ "embed"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// serverSettings make the server as durable as in production, except that a commit does not wait for the disk. That
// wait is the same for all variants, and would hide the library's overhead. Checkpoints are rare because one during a
// round would slow down only one variant.
var serverSettings = map[string]string{
	"fsync":              "on",
	"full_page_writes":   "on",
	"synchronous_commit": "off",
	"shared_buffers":     "512MB",
	"max_wal_size":       "8GB",
	"checkpoint_timeout": "30min",
}

// server is a PostgreSQL server that the benchmark has started.
type server struct{ local *pgserver.Server }

func startServer(ctx context.Context, options pgserver.Options) (*server, error) {
	local, err := pgserver.Start(ctx, options)
	if err != nil {
		return nil, err
	}
	return &server{local: local}, nil
}

// tables creates the tables that the library's migrations do not.
//
//go:embed tables.sql
var tables string

// database belongs to one benchmark. It is removed when the server stops.
type database struct {
	dsn  string
	pool *pgxpool.Pool // pool runs the statements that are not measured.
	orderCounter
}

func newDatabaseName() string { return "bench_" + strings.ToLower(rand.Text()) }

// createEmpty creates a database without tables, and returns its DSN.
func (s *server) createEmpty(ctx context.Context) (string, error) {
	name := newDatabaseName()
	if err := s.exec(ctx, "CREATE DATABASE "+name); err != nil {
		return "", fmt.Errorf("create a database: %w", err)
	}
	return s.local.DSN(name), nil
}

// exec runs a statement in the database "postgres".
func (s *server) exec(ctx context.Context, statement string) error {
	admin, err := pgxpool.New(ctx, s.local.DSN("postgres"))
	if err != nil {
		return err
	}
	defer admin.Close()
	_, err = admin.Exec(ctx, statement)
	return err
}

func (s *server) create(ctx context.Context) (*database, error) {
	dsn, err := s.createEmpty(ctx)
	if err != nil {
		return nil, err
	}
	d := &database{dsn: dsn}
	d.pool, err = pgxpool.New(ctx, d.dsn)
	if err != nil {
		return nil, err
	}
	if err := migrations.Up(ctx, stdlib.OpenDBFromPool(d.pool)); err != nil {
		return nil, err
	}
	_, err = d.pool.Exec(ctx, tables)
	return d, err
}

// orderCounter counts the orders that a database is expected to contain.
type orderCounter struct{ placed int }

const countOrders = `SELECT count(*), count(DISTINCT event) FROM orders`

// newEvents returns the IDs of n events to deliver. Each must create one order.
func (e *orderCounter) newEvents(n int) []string {
	events := make([]string, n)
	for i := range events {
		events[i] = newEvent()
	}
	e.placed += n
	return events
}

// newBatch is like newEvents for a batch.
func (e *orderCounter) newBatch(n int) []idempotency.Event {
	events := make([]idempotency.Event, n)
	for i, id := range e.newEvents(n) {
		events[i] = idempotency.Event{ID: id, Body: payload}
	}
	return events
}

// check verifies the result of countOrders, so that an incorrect variant fails the run.
func (e *orderCounter) check(counted pgx.Row) error {
	var orders, events int
	if err := counted.Scan(&orders, &events); err != nil {
		return fmt.Errorf("count the orders: %w", err)
	}
	if orders != e.placed || events != e.placed {
		return fmt.Errorf("invalid results: got %d orders for %d events, want one order for each of %d events", orders, events, e.placed)
	}
	return nil
}

// tableStats describes a filled table.
type tableStats struct {
	// bytes is the size per key, including indexes.
	bytes float64
	// hot is the percentage of updates that stayed on their row's page and touched no index.
	hot float64
}

// storage returns the statistics of the tables that match a LIKE pattern, once the server has counted an update of each
// key.
func (d *database) storage(names string, keys int) (s tableStats, err error) {
	const limit = 30 * time.Second
	for began := time.Now(); time.Since(began) < limit; time.Sleep(10 * time.Millisecond) {
		var updates float64
		err := d.pool.QueryRow(context.Background(), `SELECT sum(pg_total_relation_size(relid)) / $2::float8, sum(n_tup_upd)::float8,
			100 * sum(n_tup_hot_upd) / greatest(sum(n_tup_upd), 1)::float8 FROM pg_stat_user_tables WHERE relname LIKE $1`, names, keys).
			Scan(&s.bytes, &updates, &s.hot)
		if err != nil || updates >= float64(keys) {
			return s, err
		}
	}
	return s, fmt.Errorf("the server has not counted %d updates after %v", keys, limit)
}
