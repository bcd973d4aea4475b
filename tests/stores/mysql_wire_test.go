package stores_test

import (
	"bytes"
	"context"
	"database/sql"
	"database/sql/driver"
	"net"
	"sync"
	"testing"

	mysqldriver "github.com/go-sql-driver/mysql"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
)

// The commands of the MySQL protocol that the tests look for.
const (
	comQuery       = 0x03
	comStmtPrepare = 0x16
	comStmtClose   = 0x19
)

// wire records the commands that a pool sends to a MySQL server.
type wire struct {
	mu sync.Mutex
	// commands each start with the command's byte.
	commands [][]byte
}

// connectOverWire opens a pool whose commands are recorded. One delivery has already checked its table.
func (b backend) connectOverWire(t *testing.T, dsn string) (*gorm.DB, *wire) {
	t.Helper()
	connector, recorded := newWireConnector(t, dsn)
	return b.connectAndWarmUp(t, connector), recorded
}

// newWireConnector returns a connector of the plain driver that records its commands.
func newWireConnector(t *testing.T, dsn string) (driver.Connector, *wire) {
	t.Helper()
	recorded := &wire{}
	config, err := mysqldriver.ParseDSN(dsn)
	requireNoError(t, err)
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return wireConn{Conn: conn, wire: recorded}, err
	}
	connector, err := mysqldriver.NewConnector(config)
	requireNoError(t, err)
	return connector, recorded
}

// connectAndWarmUp opens a pool and delivers one event, so that later deliveries send no one-time statements.
func (b backend) connectAndWarmUp(t *testing.T, connector driver.Connector) *gorm.DB {
	t.Helper()
	b.dialector = func(string) gorm.Dialector { return mysql.New(mysql.Config{Conn: sql.OpenDB(connector)}) }
	db := b.connect(t, "", idempotency.Config{})
	requireNoError(t, do(db, "warm-up", orderAndRespond("warm-up")))
	return db
}

// during returns the commands that are sent while fn runs.
func (w *wire) during(fn func()) commands {
	start := len(w.all())
	fn()
	return w.all()[start:]
}

func (w *wire) all() commands {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.commands
}

type commands [][]byte

// roundTrips counts the commands that the server responds to.
func (c commands) roundTrips() int { return len(c) - c.count(comStmtClose) }

func (c commands) count(command byte) (count int) {
	for _, sent := range c {
		if sent[0] == command {
			count++
		}
	}
	return count
}

// text returns the text of all statements.
func (c commands) text() (text []byte) {
	for _, sent := range c {
		if sent[0] == comQuery || sent[0] == comStmtPrepare {
			text = append(append(text, sent[1:]...), '\n')
		}
	}
	return text
}

type wireConn struct {
	net.Conn

	wire *wire
}

// Write receives one packet: three bytes of length, a sequence number, and the payload. A command has the number zero.
func (c wireConn) Write(packet []byte) (int, error) {
	if packet[3] == 0 {
		c.wire.mu.Lock()
		c.wire.commands = append(c.wire.commands, bytes.Clone(packet[4:]))
		c.wire.mu.Unlock()
	}
	return c.Conn.Write(packet)
}
