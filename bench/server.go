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

// serverSettings make the server as durable as production's, but for one thing: a commit does not wait for the disk.
// That wait is the same for all ways, and would hide what the library costs. A checkpoint within a round would hurt one
// way alone.
var serverSettings = map[string]string{
	"fsync":              "on",
	"full_page_writes":   "on",
	"synchronous_commit": "off",
	"shared_buffers":     "512MB",
	"max_wal_size":       "8GB",
	"checkpoint_timeout": "30min",
}

// server is a PostgreSQL of the benchmark's own.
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

// tables are those that the library's migrations do not make.
//
//go:embed tables.sql
var tables string

// database is one of a measure's own. The server's end removes it.
type database struct {
	dsn  string
	pool *pgxpool.Pool // for what is not measured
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
	if d.pool, err = pgxpool.New(ctx, d.dsn); err != nil {
		return nil, err
	}
	if err := migrations.Up(ctx, stdlib.OpenDBFromPool(d.pool)); err != nil {
		return nil, err
	}
	_, err = d.pool.Exec(ctx, tables)
	return d, err
}

// effects are those that a database must have.
type effects struct{ placed int }

const countOrders = `SELECT count(*), count(DISTINCT event) FROM orders`

// newEvents are events that are to be delivered: each must leave one order.
func (e *effects) newEvents(n int) []string {
	events := make([]string, n)
	for i := range events {
		events[i] = newEvent()
	}
	e.placed += n
	return events
}

// check reads the row of countOrders: a way that is fast because it does something else is none.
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

// stored is what a table has become.
type stored struct {
	bytes float64 // for each key
	hot   float64 // how many of 100 updates stayed on their row's page and touched no index
}

// storage looks at the tables whose names are like this, once the server has counted an update of each key.
func (d *database) storage(names string, keys int) (s stored, err error) {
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

// answeredElsewhere makes keys as another process would have left them: copies of one that is there.
func (d *database) answeredElsewhere(n int) ([]string, error) {
	events := make([]string, n)
	for i := range events {
		events[i] = newEvent()
	}
	//nolint:unqueryvet // whatever columns the table has
	_, err := d.pool.Exec(context.Background(), `INSERT INTO idempotency_keys SELECT copy.* FROM unnest($1::text[]) AS event,
		(SELECT key FROM idempotency_keys AS key LIMIT 1) AS one, jsonb_populate_record(one.key, jsonb_build_object('event_id', event)) AS copy`, events)
	return events, err
}
