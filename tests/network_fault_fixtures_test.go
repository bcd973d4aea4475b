package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// faultyLink breaks connections to the database at the requests that a plan selects.
type faultyLink interface{ Follow(plan faultproxy.Plan) }

// faultyOpener opens a handle that uses a new connection for each transaction, over a faultyLink.
type faultyOpener func(t *testing.T, dsn string) (*gorm.DB, faultyLink)

// faultyOpeners has an opener for each connection mode.
var faultyOpeners = perDatabase[map[string]faultyOpener]{
	postgres: map[string]faultyOpener{
		"plain": func(t *testing.T, dsn string) (*gorm.DB, faultyLink) {
			return openThroughProxy(t, dsn, sql.OpenDB)
		},
		"pipelined": func(t *testing.T, dsn string) (*gorm.DB, faultyLink) {
			return openThroughProxy(t, dsn, pipeline.OpenDB)
		},
	},
	mysql: map[string]faultyOpener{"plain": openFaultyMySQL},
}

func openFaultyMySQL(t *testing.T, dsn string) (*gorm.DB, faultyLink) {
	t.Helper()
	link := &mysqlLink{}
	config, err := mysqldriver.ParseDSN(dsn)
	requireNoError(t, err)
	config.InterpolateParams = true // Each statement is then one packet that contains its text.
	config.Logger = &mysqldriver.NopLogger{}
	config.DialFunc = link.dial
	connector, err := mysqldriver.NewConnector(config)
	requireNoError(t, err)
	pool := sql.OpenDB(connector)
	pool.SetMaxIdleConns(-1)
	return openDB(t, dbOptions{dialector: testdb.Of(t).PoolDialector(pool)}), link
}

// mysqlLink is a faultyLink for the MySQL protocol.
type mysqlLink struct {
	plan atomic.Pointer[faultproxy.Plan]
}

func (l *mysqlLink) Follow(plan faultproxy.Plan) { l.plan.Store(&plan) }

func (l *mysqlLink) dial(ctx context.Context, network, address string) (net.Conn, error) {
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
	plan := c.link.plan.Load()
	if !isQuery || plan == nil {
		return c.Conn.Write(packet)
	}
	switch (*plan)(query) {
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

// openThroughProxy opens a handle that uses a new connection for each transaction, through a proxy that can cut it.
func openThroughProxy(t *testing.T, dsn string, pool func(driver.Connector) *sql.DB) (*gorm.DB, *faultproxy.Proxy) {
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
	opened := pool(stdlib.GetConnector(*config))
	opened.SetMaxIdleConns(-1)
	return openDB(t, dbOptions{dialector: postgres.New(postgres.Config{Conn: opened})}), proxy
}
