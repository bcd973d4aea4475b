// Package silentlink opens a pool in which a connection stops responding at a statement that a test chooses. The connection
// stays open, and the others keep working.
//
// It is for a bubble of testing/synctest. The clock there stops during real I/O, but runs while a driver waits for a silent
// connection, so a timeout of any length expires immediately. The package may import testdb and the drivers.
package silentlink

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"net"
	"regexp"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Patterns for the requests that end a transaction. PostgreSQL's protocol terminates a statement with a zero byte.
const (
	Commit   = `(?i)commit\x00?$`
	Rollback = `(?i)rollback\x00?$`
)

// Link is the network between a pool and its server.
type Link struct {
	Pool *sql.DB

	mu sync.Mutex
	// awaited has the patterns that no request has matched yet.
	awaited []*regexp.Regexp
	conns   []*conn
}

// Open returns a link to a PostgreSQL or MySQL database. Its connections are closed when the test ends.
func Open(t testing.TB, database testdb.Database, dsn string) *Link {
	t.Helper()
	l := &Link{}
	connect := l.postgresConnector
	if database.Has(testdb.MySQL) {
		connect = l.mysqlConnector
	}
	connector, err := connect(dsn)
	if err != nil {
		t.Fatal(err)
	}
	l.Pool = sql.OpenDB(connector)
	t.Cleanup(l.Close)
	return l
}

func (l *Link) postgresConnector(dsn string) (driver.Connector, error) {
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		return nil, err
	}
	config.TLSConfig = nil
	config.Fallbacks = nil
	config.DialFunc = l.dial
	return stdlib.GetConnector(*config), nil
}

func (l *Link) mysqlConnector(dsn string) (driver.Connector, error) {
	config, err := mysql.ParseDSN(dsn)
	if err != nil {
		return nil, err
	}
	config.Logger = &mysql.NopLogger{}
	config.DialFunc = l.dial
	return mysql.NewConnector(config)
}

func (l *Link) dial(ctx context.Context, network, address string) (net.Conn, error) {
	server, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	silence, _ := net.Pipe()
	c := &conn{Conn: server, link: l, silence: silence}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.conns = append(l.conns, c)
	return c, nil
}

// SilenceAt waits for requests that match the regular expressions, in order. The server handles the last of them, but its
// connection delivers no more responses.
func (l *Link) SilenceAt(patterns ...string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, pattern := range patterns {
		l.awaited = append(l.awaited, regexp.MustCompile(pattern))
	}
}

// IsWaiting reports whether the requests of [Link.SilenceAt] have not all been sent.
func (l *Link) IsWaiting() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.awaited) > 0
}

// isLastAwaited consumes the next pattern if request matches it.
func (l *Link) isLastAwaited(request []byte) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.awaited) == 0 || !l.awaited[0].Match(request) {
		return false
	}
	l.awaited = l.awaited[1:]
	return len(l.awaited) == 0
}

// Close closes the pool. It also ends the goroutines that still wait for a response, which a bubble requires.
func (l *Link) Close() {
	_ = l.Pool.Close()
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.conns {
		_ = c.Close()
	}
}

type conn struct {
	net.Conn

	link     *Link
	isSilent atomic.Bool

	// silence is a pipe to which nothing writes. Unlike a socket, it lets the clock of a bubble run.
	silence net.Conn
}

func (c *conn) Write(request []byte) (int, error) {
	if !c.link.isLastAwaited(request) {
		return c.Conn.Write(request)
	}
	c.isSilent.Store(true)
	written, writeErr := c.Conn.Write(request)
	_, readErr := c.Conn.Read(make([]byte, 1)) // The response shows that the server has handled the request.
	return written, errors.Join(writeErr, readErr)
}

func (c *conn) Read(response []byte) (int, error) {
	if c.isSilent.Load() {
		return c.silence.Read(response)
	}
	return c.Conn.Read(response)
}

func (c *conn) SetDeadline(deadline time.Time) error {
	return errors.Join(c.silence.SetDeadline(deadline), c.Conn.SetDeadline(deadline))
}

func (c *conn) SetReadDeadline(deadline time.Time) error {
	return errors.Join(c.silence.SetReadDeadline(deadline), c.Conn.SetReadDeadline(deadline))
}

func (c *conn) Close() error { return errors.Join(c.silence.Close(), c.Conn.Close()) }
