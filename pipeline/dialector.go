package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"

	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
)

// Open is like Open in gorm.io/driver/postgres, but enables pipelining. The package comment lists the differences.
//
// The result is not a *postgres.Dialector, but the handle's Dialector is one after gorm.Open. Passing that to gorm.Open
// again opens a pool without pipelining.
func Open(dsn string) gorm.Dialector { return New(postgres.Config{DSN: dsn}) }

// New is like New in gorm.io/driver/postgres, with the same settings, but enables pipelining.
//
// A pool in config.Conn is used unchanged; create it with [OpenDB] to enable pipelining. A pool whose DriverName is not
// pgx's is also used unchanged.
func New(config postgres.Config) gorm.Dialector {
	return dialector{Dialector: postgres.Dialector{Config: &config}}
}

type dialector struct{ postgres.Dialector }

// Initialize implements gorm.Dialector. It lets GORM's driver open its usual pool, and borrows connections from that
// pool. They therefore have everything that the driver configures, in any version, such as the time zone and query
// mode.
func (d dialector) Initialize(db *gorm.DB) error {
	if err := d.Dialector.Initialize(db); err != nil {
		return err
	}
	if _, isUnwrapped := db.Dialector.(dialector); isUnwrapped {
		db.Dialector = &d.Dialector // Plugins assert this type, for example to read the DSN.
	}
	if d.Conn != nil {
		return nil
	}
	pool, ok := db.ConnPool.(*sql.DB)
	if !ok {
		return nil
	}
	if _, ok := pool.Driver().(*stdlib.Driver); ok {
		db.ConnPool = OpenDB(poolConnector{DB: pool})
	}
	return nil
}

// poolConnector is a connector that borrows its connections from a pool of pgx connections. Closing it closes that
// pool.
type poolConnector struct{ *sql.DB }

// Connect implements driver.Connector. sql.Conn.Raw exposes a connection only while its callback runs, so the callback
// blocks in a goroutine until the connection is closed.
func (c poolConnector) Connect(ctx context.Context) (driver.Conn, error) {
	borrowed, err := c.Conn(ctx)
	if err != nil {
		return nil, err
	}
	connected := make(chan *borrowedConn)
	go borrowed.Raw(func(raw any) error { //nolint:errcheck // It only returns the error below.
		closed, release := context.WithCancel(context.Background())
		connected <- &borrowedConn{conn: newConn(raw.(*stdlib.Conn)), release: release}
		<-closed.Done()
		return driver.ErrBadConn // This removes the connection from the pool.
	})
	return <-connected, nil
}

// borrowedConn is a connection from a poolConnector.
type borrowedConn struct {
	*conn

	// release unblocks the callback of sql.Conn.Raw.
	release func()
}

// Close implements driver.Conn.
func (c *borrowedConn) Close() error {
	defer c.release()
	return c.conn.Close()
}
