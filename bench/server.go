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

	"github.com/gorm-idempotency/idempotency/internal/tooling/pgserver"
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
type server struct {
	local   *pgserver.Server
	version string
}

func startServer(ctx context.Context) (*server, error) {
	local, err := pgserver.Start(ctx, pgserver.Options{Settings: serverSettings})
	if err != nil {
		return nil, err
	}
	s := &server{local: local}
	admin, err := pgxpool.New(ctx, local.DSN("postgres"))
	if err != nil {
		return nil, err
	}
	defer admin.Close()
	return s, admin.QueryRow(ctx, `SELECT split_part(current_setting('server_version'), ' ', 1)`).Scan(&s.version)
}

// tables creates the tables that the library's migrations do not.
//
//go:embed tables.sql
var tables string

// database belongs to one measure. It is removed when the server stops.
type database struct {
	dsn  string
	pool *pgxpool.Pool // pool runs the statements that are not measured.
	effects
}

func (s *server) create(ctx context.Context) (*database, error) {
	admin, err := pgxpool.New(ctx, s.local.DSN("postgres"))
	if err != nil {
		return nil, err
	}
	defer admin.Close()
	name := "bench_" + strings.ToLower(rand.Text())
	if _, err := admin.Exec(ctx, "CREATE DATABASE "+name); err != nil {
		return nil, fmt.Errorf("create a database: %w", err)
	}
	d := &database{dsn: s.local.DSN(name)}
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

// effects counts the orders that a database must contain.
type effects struct{ placed int }

const countOrders = `SELECT count(*), count(DISTINCT event) FROM orders`

// newEvents returns the IDs of n events to deliver. Each must create one order.
func (e *effects) newEvents(n int) []string {
	events := make([]string, n)
	for i := range events {
		events[i] = newEvent()
	}
	e.placed += n
	return events
}

// check verifies the result of countOrders, so that a variant cannot be fast by doing the wrong thing.
func (e *effects) check(counted pgx.Row) error {
	var orders, events int
	if err := counted.Scan(&orders, &events); err != nil {
		return fmt.Errorf("count the effects: %w", err)
	}
	if orders != e.placed || events != e.placed {
		return fmt.Errorf("there are %d orders of %d events, want one of each of %d: the figures mean nothing", orders, events, e.placed)
	}
	return nil
}

// tableStats describes a filled table.
type tableStats struct {
	// bytes is the size per key.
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
		err := d.pool.QueryRow(context.Background(), `SELECT sum(pg_table_size(relid)) / $2::float8, sum(n_tup_upd)::float8,
			100 * sum(n_tup_hot_upd) / greatest(sum(n_tup_upd), 1)::float8 FROM pg_stat_user_tables WHERE relname LIKE $1`, names, keys).
			Scan(&s.bytes, &updates, &s.hot)
		if err != nil || updates >= float64(keys) {
			return s, err
		}
	}
	return s, fmt.Errorf("the server has not counted %d updates after %v", keys, limit)
}

// storedElsewhere inserts n keys as if another process had stored them, by copying an existing key.
func (d *database) storedElsewhere(n int) ([]string, error) {
	events := make([]string, n)
	for i := range events {
		events[i] = newEvent()
	}
	//nolint:unqueryvet // whatever columns the table has
	_, err := d.pool.Exec(context.Background(), `INSERT INTO idempotency_keys SELECT copy.* FROM unnest($1::text[]) AS event,
		(SELECT key FROM idempotency_keys AS key LIMIT 1) AS one, jsonb_populate_record(one.key, jsonb_build_object('event_id', event)) AS copy`, events)
	return events, err
}
