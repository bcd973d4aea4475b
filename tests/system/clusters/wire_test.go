package clusters_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	client "github.com/go-sql-driver/mysql"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
)

// poolType opens one of the kinds of pool that applications have.
type poolType func(driver.Connector) gorm.ConnPool

var poolTypes = map[string]poolType{
	"plain driver":   plainPool,
	"wrapped driver": wrappedPool,
	"custom pool":    func(c driver.Connector) gorm.ConnPool { return &customPool{DB: sql.OpenDB(c)} },
}

func plainPool(c driver.Connector) gorm.ConnPool { return sql.OpenDB(c) }

func wrappedPool(c driver.Connector) gorm.ConnPool { return sql.OpenDB(wrappedConnector{Connector: c}) }

// wrappedConnector looks like a tracer, so the library sends its arguments as parameters.
type wrappedConnector struct{ driver.Connector }

type customPool struct{ *sql.DB }

func (p *customPool) GetDBConn() (*sql.DB, error) { return p.DB, nil }

func (p *customPool) BeginTx(ctx context.Context, options *sql.TxOptions) (gorm.ConnPool, error) {
	tx, err := p.DB.BeginTx(ctx, options)
	return &customTx{Tx: tx}, err
}

// customTx rewrites a table's name, in queries that are not explicitly prepared.
type customTx struct{ *sql.Tx }

func (tx *customTx) QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error) {
	return tx.Tx.QueryContext(ctx, strings.ReplaceAll(query, "tenant_counters", "counters"), args...)
}

func dsnOf(db *gorm.DB) string { return db.Dialector.(*mysql.Dialector).DSN }

// wire intercepts the commands of a pool.
type wire struct {
	// checks counts the queries for the state of a transaction.
	checks atomic.Int32

	// onPrepare is called before a statement is sent for preparation.
	onPrepare atomic.Pointer[func(conn *wireConn, statement string)]
}

func (w *wire) beforePrepare(fn func(conn *wireConn, statement string)) { w.onPrepare.Store(&fn) }

// connect opens a pool with a plugin of its own.
func (w *wire) connect(t *testing.T, dsn string, open poolType) *gorm.DB {
	t.Helper()
	return w.connectWith(t, dsn, open, idempotency.New(idempotency.Config{Isolation: sql.LevelReadCommitted}))
}

func (w *wire) connectWith(t *testing.T, dsn string, open poolType, plugin gorm.Plugin) *gorm.DB {
	t.Helper()
	config, err := client.ParseDSN(dsn)
	requireNoError(t, err)
	config.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, network, address)
		return &wireConn{Conn: conn, wire: w}, err
	}
	connector, err := client.NewConnector(config)
	requireNoError(t, err)
	db, err := gorm.Open(mysql.New(mysql.Config{Conn: open(connector)}), &gorm.Config{Logger: logger.Discard})
	requireNoError(t, err)
	t.Cleanup(func() { poolOf(t, db).Close() })
	requireNoError(t, db.Use(plugin))
	return db
}

// A packet begins with three bytes of length and a sequence number, which is zero for a command.
const (
	headerSize     = 4
	commandQuery   = 0x03
	commandPrepare = 0x16
)

type wireConn struct {
	net.Conn

	wire *wire

	// afterRead is called once, when the first bytes of the next response have arrived.
	afterRead func()
}

func (c *wireConn) Write(packet []byte) (int, error) {
	if isCommand := len(packet) > headerSize && packet[headerSize-1] == 0; !isCommand {
		return c.Conn.Write(packet)
	}
	statement := string(packet[headerSize+1:])
	if strings.Contains(statement, "@@in_transaction") || statement == "SAVEPOINT idempotency_alive" {
		c.wire.checks.Add(1)
	}
	if hook := c.wire.onPrepare.Load(); hook != nil && packet[headerSize] == commandPrepare {
		(*hook)(c, statement)
	}
	return c.Conn.Write(packet)
}

func (c *wireConn) Read(buffer []byte) (int, error) {
	n, err := c.Conn.Read(buffer)
	if hook := c.afterRead; hook != nil {
		c.afterRead = nil
		hook()
	}
	return n, err
}

// rollBack ends the session's transaction without the driver's knowledge.
func (c *wireConn) rollBack() error {
	const statement = "ROLLBACK"
	if _, err := c.Conn.Write(append([]byte{byte(1 + len(statement)), 0, 0, 0, commandQuery}, statement...)); err != nil {
		return err
	}
	var header [headerSize]byte
	if _, err := io.ReadFull(c.Conn, header[:]); err != nil {
		return err
	}
	_, err := io.CopyN(io.Discard, c.Conn, int64(binary.LittleEndian.Uint16(header[:])))
	return err
}
