package inbox_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"sync/atomic"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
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

// These are the round trips of a new event, whose handler sends one statement. The inbox's include Add, and the polls of RunOnce.
func TestRoundTripsOfEachEntryPoint(t *testing.T) {
	t.Parallel()
	write := func(db *gorm.DB) error { return db.Exec("DELETE FROM orders").Error }
	withEarlierID := fixture.TrustedSender
	withEarlierID.EarlierID = func(header http.Header, _ []byte) (string, error) {
		return "earlier " + header.Get("Idempotency-Key"), nil
	}
	viaEndpoint := func(db *gorm.DB, sender webhook.Sender, id string) error {
		return fixture.PostEvent(t.Context(), id, webhook.Handler(db, sender, func(tx *gorm.DB, _ webhook.Event) error { return write(tx) }))
	}
	viaMiddleware := func(db *gorm.DB, key string) error {
		return fixture.PostEvent(t.Context(), key, webhook.IdempotencyKey(db, fixture.AnyClient)(fixture.AsHTTPHandler(db, write)))
	}
	tests := []struct {
		name    string
		deliver func(db *gorm.DB, in *inbox.Inbox, id string) error

		postgres, pipelined, mysql int64
	}{
		{name: "Do", postgres: 4, pipelined: 3, mysql: 6, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return fixture.ViaDo(db, id, write)
		}},
		{name: "DoValue", postgres: 5, pipelined: 3, mysql: 6, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			_, _, err := idempotency.DoValue(db, "s", id, nil, func(tx *gorm.DB) (int, error) { return 1, write(tx) })
			return err
		}},
		{name: "DoBatch", postgres: 5, pipelined: 4, mysql: 9, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			_, err := idempotency.DoBatch(db, "s", fixture.PrefixedEvents(id+"/", 500), func(tx *gorm.DB, _ []idempotency.Event) error { return write(tx) })
			return err
		}},
		{name: "joined call", postgres: 6, pipelined: 6, mysql: 13, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return db.Transaction(func(tx *gorm.DB) error { return fixture.ViaDo(tx, id, write) })
		}},
		{name: "three writes of a store that joins", postgres: 9, pipelined: 8, mysql: 11, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return fixture.ViaDo(db, id, func(tx *gorm.DB) error {
				store := db.WithContext(tx.Statement.Context)
				return errors.Join(write(store), write(store), write(store))
			})
		}},
		{name: "webhook", postgres: 4, pipelined: 3, mysql: 6, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return viaEndpoint(db, fixture.TrustedSender, id)
		}},
		{name: "webhook with an earlier ID", postgres: 5, pipelined: 4, mysql: 7, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return viaEndpoint(db, withEarlierID, id)
		}},
		{name: "earlier ID at REPEATABLE READ", postgres: 9, pipelined: 6, mysql: 12, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			event := webhook.Event{Header: http.Header{"Idempotency-Key": {id}}}
			_, err := webhook.Process(db, withEarlierID, event, write, idempotency.WithTxOptions(&sql.TxOptions{Isolation: sql.LevelRepeatableRead}))
			return err
		}},
		{name: "Idempotency-Key", postgres: 6, pipelined: 4, mysql: 7, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return viaMiddleware(db, id)
		}},
		{name: "quoted Idempotency-Key", postgres: 7, pipelined: 5, mysql: 8, deliver: func(db *gorm.DB, _ *inbox.Inbox, id string) error {
			return viaMiddleware(db, strconv.Quote(id))
		}},
		{name: "inbox", postgres: 10, pipelined: 8, mysql: 27, deliver: func(db *gorm.DB, in *inbox.Inbox, id string) error {
			return errors.Join(in.Add(db, inbox.Message{Source: "inbox", ID: id}), in.RunOnce(t.Context()))
		}},
		{name: "outbox", postgres: 6, pipelined: 6, mysql: 27, deliver: func(db *gorm.DB, in *inbox.Inbox, id string) error {
			return errors.Join(in.Add(db, inbox.Message{Source: "outbox", ID: id}), in.RunOnce(t.Context()))
		}},
	}

	testdb.Each(t, func(t *testing.T) {
		for mode, pool := range countedPools(t) {
			config := idempotency.Config{Isolation: sql.LevelReadCommitted}
			db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool.DB), MaxConns: 1, Config: config})
			requireNoError(t, migrations.Up(t.Context(), pool.DB, migrations.WithInbox()))
			in, err := inbox.New(db, inbox.Config{})
			requireNoError(t, err)
			in.Handle("inbox", func(tx *gorm.DB, _ inbox.Message) error { return write(tx) })
			in.HandleExternal("outbox", func(context.Context, string, inbox.Message) (func(*gorm.DB) error, error) { return nil, nil })

			for _, test := range tests {
				want := fixture.PerDatabase[int64]{Postgres: test.postgres, MySQL: test.mysql}.Of(t)
				if mode == "pipelined" {
					want = test.pipelined
				}
				var got int64
				for event := range 3 { // Drivers and stores do some work only once.
					before := pool.roundTrips.Load()
					requireNoError(t, test.deliver(db, in, fmt.Sprint(test.name, event)))
					got = pool.roundTrips.Load() - before
				}
				if got != want {
					t.Errorf("%s, %s: got %d round trips, want %d", mode, test.name, got, want)
				}
			}
		}
	}, testdb.Server)
}

// The claim precedes the handler. On a pipelined connection, the handler's write and the commit bring the total to three.
func TestRoundTripsFromAMessagesHandlerToItsCommit(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for mode, pool := range countedPools(t) {
			want := fixture.PerDatabase[int64]{Postgres: 3, MySQL: 5}.Of(t)
			if mode == "pipelined" {
				want = 2
			}
			db := fixture.OpenDB(t, fixture.DBOptions{Dialector: testdb.Of(t).PoolDialector(pool.DB), MaxConns: 1})
			requireNoError(t, migrations.Up(t.Context(), pool.DB, migrations.WithInbox()))
			in, err := inbox.New(db, inbox.Config{})
			requireNoError(t, err)
			var got int64
			endpoint := in.Webhook(webhook.GitHub(fixture.Secret), func(tx *gorm.DB, _ webhook.Event) error {
				before := pool.roundTrips.Load()
				count := func(context.Context) { got = pool.roundTrips.Load() - before }
				return errors.Join(tx.Exec("DELETE FROM orders").Error, idempotency.AfterCommit(tx, count))
			})
			for event := range 2 { // Drivers prepare each statement once.
				endpoint.ServeHTTP(httptest.NewRecorder(), gormtest.GitHub(event).Request(fixture.Secret))
				requireNoError(t, in.RunOnce(t.Context()))
			}
			if got != want {
				t.Errorf("%s: got %d round trips, want %d", mode, got, want)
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
