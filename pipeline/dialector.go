package pipeline

import (
	"context"
	"database/sql"
	"database/sql/driver"

	"github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
)

// Open is postgres.Open of gorm.io/driver/postgres, on connections that pipeline.
func Open(dsn string) gorm.Dialector { return New(postgres.Config{DSN: dsn}) }

// New is postgres.New of gorm.io/driver/postgres, on connections that pipeline. Each setting means what it means there.
// A pool that is given as Conn is used as it is: [OpenDB] makes one that pipelines. So is one of a DriverName that
// isn't pgx's.
func New(config postgres.Config) gorm.Dialector {
	return dialector{postgres.Dialector{Config: &config}}
}

type dialector struct{ postgres.Dialector }

// Initialize implements gorm.Dialector. GORM's driver opens its pool, and the connections come from there: whatever it
// does to them, for time zones and modes and in later versions too, it has done.
func (d dialector) Initialize(db *gorm.DB) error {
	if err := d.Dialector.Initialize(db); err != nil || d.Conn != nil {
		return err
	}
	if pool, ok := db.ConnPool.(*sql.DB); ok {
		if _, ok := pool.Driver().(*stdlib.Driver); ok {
			db.ConnPool = OpenDB(lender{pool, d.DriverName == ""})
		}
	}
	return nil
}

// lender is a connector that takes its connections from a pool of pgx's, and closes that pool with its own.
type lender struct {
	*sql.DB

	uniform bool // made of a DSN alone, so that no hook of the application chooses a schema by the caller's context
}

// Connect implements driver.Connector. database/sql lends a connection for as long as a function runs, so that one runs
// until the connection is closed.
func (l lender) Connect(ctx context.Context) (driver.Conn, error) {
	single, err := l.Conn(ctx)
	if err != nil {
		return nil, err
	}
	connected := make(chan *lent)
	go single.Raw(func(raw any) error { //nolint:errcheck // there is none but the one below
		closed, end := context.WithCancel(context.Background())
		connected <- &lent{&conn{pgxConn: raw.(*stdlib.Conn)}, end}
		<-closed.Done()
		return driver.ErrBadConn // the pool forgets the connection
	})
	return <-connected, nil
}

// lent is a connection that a function waits for.
type lent struct {
	*conn

	end func()
}

// Close implements driver.Conn.
func (l *lent) Close() error {
	defer l.end()
	return l.conn.Close()
}
