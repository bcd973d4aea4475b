package inbox_test

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// faultyLink breaks connections to the database at the requests that a plan selects. An empty SQL text stands for
// connecting, among other requests.
type faultyLink interface{ Follow(plan faultproxy.Plan) }

func healthy(string) faultproxy.Fault { return faultproxy.None }

// overFaultyLink returns a second process whose connections the test can break.
func (a *app) overFaultyLink(config inbox.Config) (*app, faultyLink) {
	t := a.t
	t.Helper()
	open := openThroughProxy
	if testdb.Of(t).Has(testdb.MySQL) {
		open = openFaultyMySQL
	}
	pool, link := open(t, a.dsn)
	dialector := func(string) gorm.Dialector { return testdb.Of(t).PoolDialector(pool) }
	return a.another(setup{inbox: config, dialector: dialector}), link
}

func openThroughProxy(t *testing.T, dsn string) (*sql.DB, faultyLink) {
	t.Helper()
	config, link := startProxy(t, dsn)
	return stdlib.OpenDB(*config), link
}

// startProxy starts a proxy for PostgreSQL, and returns the configuration that connects through it.
func startProxy(t *testing.T, dsn string) (*pgx.ConnConfig, faultyLink) {
	t.Helper()
	config, err := pgx.ParseConfig(dsn)
	requireNoError(t, err)
	proxy, err := faultproxy.Start(pgconn.NetworkAddress(config.Host, config.Port))
	requireNoError(t, err)
	t.Cleanup(func() { _ = proxy.Close() })
	config.Host = "127.0.0.1"
	config.Port = proxy.Port()
	config.TLSConfig = nil
	config.Fallbacks = nil
	config.DefaultQueryExecMode = pgx.QueryExecModeExec // Each statement is then one request.
	return config, proxy
}

func openFaultyMySQL(t *testing.T, dsn string) (*sql.DB, faultyLink) {
	t.Helper()
	link := &mysqlLink{missingSocket: filepath.Join(t.TempDir(), "down")}
	link.Follow(healthy)
	config, err := mysqldriver.ParseDSN(dsn)
	requireNoError(t, err)
	config.InterpolateParams = true // Each statement is then one packet that contains its text.
	config.Logger = &mysqldriver.NopLogger{}
	config.DialFunc = link.dial
	connector, err := mysqldriver.NewConnector(config)
	requireNoError(t, err)
	return sql.OpenDB(connector), link
}

// mysqlLink is a faultyLink for the MySQL protocol.
type mysqlLink struct {
	plan          atomic.Pointer[faultproxy.Plan]
	missingSocket string
}

func (l *mysqlLink) Follow(plan faultproxy.Plan) { l.plan.Store(&plan) }

func (l *mysqlLink) fault(query string) faultproxy.Fault { return (*l.plan.Load())(query) }

func (l *mysqlLink) dial(ctx context.Context, network, address string) (net.Conn, error) {
	if l.fault("") != faultproxy.None {
		return net.Dial("unix", l.missingSocket)
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return mysqlLinkConn{Conn: conn, link: l}, nil
}

type mysqlLinkConn struct {
	net.Conn

	link *mysqlLink
}

// Write receives one packet: three bytes of length, a sequence number, a command, and the command's text.
func (c mysqlLinkConn) Write(packet []byte) (int, error) {
	const queryCommand = "\x00\x03"
	query, isQuery := strings.CutPrefix(string(packet[3:]), queryCommand)
	if !isQuery {
		return c.Conn.Write(packet)
	}
	switch c.link.fault(query) {
	case faultproxy.CutBefore:
		return len(packet), c.Close()
	case faultproxy.CutAfter:
		written, writeErr := c.Conn.Write(packet)
		_, readErr := c.Read(make([]byte, 1)) // The reply shows that the server has executed the query.
		return written, errors.Join(writeErr, readErr, c.Close())
	default:
		return c.Conn.Write(packet)
	}
}

// The outage begins while a handler runs, and lasts for many more polls than a message has attempts.
func TestRunSurvivesAnOutage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		faulty, link := a.overFaultyLink(inbox.Config{Workers: 1, MaxAttempts: 2, Backoff: constantBackoff(0), PollInterval: frequently})
		var failedRequests atomic.Int64
		var hasBegun atomic.Bool
		faulty.Handle(jobs, func(tx *gorm.DB, m inbox.Message) error {
			if !hasBegun.Swap(true) {
				link.Follow(func(string) faultproxy.Fault {
					failedRequests.Add(1)
					return faultproxy.CutBefore
				})
			}
			return storeMessage(tx, m)
		})
		a.add("interrupted", "waiting")
		faulty.start()
		eventually(t, "the worker has retried", func() bool { return failedRequests.Load() > 6 })
		a.add("during")
		a.requireCounts(3, 0)

		link.Follow(healthy)
		eventually(t, "the others are processed", func() bool { return a.stats().Pending <= 1 })
		a.makeDue()
		a.waitUntilNonePending()
		a.requireOrders("interrupted", "waiting", "during")
		a.requireEmpty()
	}, testdb.Server)
}

func TestLostConnectionUsesNoAttempt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		faulty, link := a.overFaultyLink(inbox.Config{MaxAttempts: 1})
		faulty.Handle(jobs, storeMessage)
		var writes atomic.Int64
		link.Follow(func(query string) faultproxy.Fault {
			if strings.Contains(query, "orders") && writes.Add(1) <= 3 {
				return faultproxy.CutAfter
			}
			return faultproxy.None
		})
		a.add("a")
		faulty.drain()
		a.requireOrders("a")
		a.requireEmpty()
	}, testdb.Server)
}

func TestHandoverSurvivesALostConnection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, singleAttempt())
		faulty, link := a.overFaultyLink(inbox.Config{Timeout: time.Hour, ShutdownTimeout: time.Millisecond})
		var releases atomic.Int64
		link.Follow(func(query string) faultproxy.Fault {
			if strings.Contains(query, "attempts - 1") && releases.Add(1) == 1 {
				return faultproxy.CutBefore
			}
			return faultproxy.None
		})
		ctx, shutDown := context.WithCancel(t.Context())
		faulty.HandleExternal(jobs, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
			shutDown()
			<-ctx.Done()
			return nil, ctx.Err()
		})
		a.add("a")
		requireNoError(t, faulty.Run(ctx))
		requireEqual(t, "releases", releases.Load(), 2)

		a.Handle(jobs, storeMessage)
		a.runOnce()
		a.requireOrders("a")
	}, testdb.Server)
}
