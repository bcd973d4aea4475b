package inbox_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/migrations"
	"github.com/gorm-idempotency/idempotency/pipeline"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// The endpoint sends one statement. The MySQL driver prepares it first.
func TestInboxRoundTripsBeforeTheResponse(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		want := fixture.PerDatabase[int64]{Postgres: 1, MySQL: 2}.Of(t)
		for mode, pool := range countedPools(t) {
			db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool.DB), MaxConns: 1})
			requireNoError(t, migrations.Up(t.Context(), pool.DB, migrations.WithInbox()))
			in, err := inbox.New(db, inbox.Config{})
			requireNoError(t, err)
			endpoint := in.Webhook(webhook.GitHub(fixture.Secret), func(*gorm.DB, webhook.Event) error { return nil })
			deliver := func(event int) (roundTrips int64) {
				before := pool.roundTrips.Load()
				response := httptest.NewRecorder()
				endpoint.ServeHTTP(response, gormtest.GitHub(event).Request(fixture.Secret))
				if response.Code != http.StatusOK {
					t.Fatalf("%s: got status %d, want 200", mode, response.Code)
				}
				return pool.roundTrips.Load() - before
			}

			deliver(1) // Drivers and stores do some work only once.
			if got := deliver(2); got != want {
				t.Errorf("%s: got %d round trips for a new event, want %d", mode, got, want)
			}
			if got := deliver(2); got != want {
				t.Errorf("%s: got %d round trips for a duplicate, want %d", mode, got, want)
			}
			if stats, err := in.Stats(t.Context()); stats.Pending != 2 || err != nil {
				t.Errorf("%s: got %+v, want 2 pending messages; %v", mode, stats, err)
			}
		}
	}, testdb.Server)
}

// countedPool counts how often the server responds to its connections.
type countedPool struct {
	*sql.DB

	roundTrips atomic.Int64
}

// countedPools opens a new database for each connection mode. It uses the driver's default way to send statements.
func countedPools(t *testing.T) map[string]*countedPool {
	t.Helper()
	if testdb.Of(t).Has(testdb.MySQL) {
		return map[string]*countedPool{"plain": openCountedMySQL(t)}
	}
	return map[string]*countedPool{"plain": openCountedPostgres(t, sql.OpenDB), "pipelined": openCountedPostgres(t, pipeline.OpenDB)}
}

func openCountedPostgres(t *testing.T, open func(driver.Connector) *sql.DB) *countedPool {
	t.Helper()
	pool := &countedPool{}
	config, err := pgx.ParseConfig(testdb.Of(t).DSN(t))
	requireNoError(t, err)
	config.DefaultQueryExecMode = pgx.QueryExecModeCacheStatement
	config.StatementCacheCapacity = 100
	config.DialFunc = pool.dial
	// By default, pgx pings a connection that has been idle for a second.
	neverPing := stdlib.OptionShouldPing(func(context.Context, stdlib.ShouldPingParams) bool { return false })
	pool.DB = open(stdlib.GetConnector(*config, neverPing))
	return pool
}

func openCountedMySQL(t *testing.T) *countedPool {
	t.Helper()
	pool := &countedPool{}
	config, err := mysqldriver.ParseDSN(testdb.Of(t).DSN(t))
	requireNoError(t, err)
	config.InterpolateParams = false
	config.DialFunc = pool.dial
	connector, err := mysqldriver.NewConnector(config)
	requireNoError(t, err)
	pool.DB = sql.OpenDB(connector)
	return pool
}

func (p *countedPool) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return &countedConn{Conn: conn, pool: p}, nil
}

type countedConn struct {
	net.Conn

	pool           *countedPool
	awaitsResponse atomic.Bool
}

func (c *countedConn) Write(data []byte) (int, error) {
	c.awaitsResponse.Store(true)
	return c.Conn.Write(data)
}

func (c *countedConn) Read(data []byte) (int, error) {
	n, err := c.Conn.Read(data)
	if n > 0 && c.awaitsResponse.Swap(false) {
		c.pool.roundTrips.Add(1)
	}
	return n, err
}
