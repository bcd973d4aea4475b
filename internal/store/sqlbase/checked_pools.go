package sqlbase

import (
	"context"
	"database/sql"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/weakmap"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// CheckedPools remembers the pools whose table has passed the schema check. The check has to precede the first claim,
// because these databases also accept a claim that guarantees nothing: in an engine without transactions, or under a
// collation that treats two event IDs as equal.
//
// The zero value is ready for use. It is safe for concurrent use.
type CheckedPools struct {
	pools weakmap.Map[Server]

	// running maps a pool to its *runningCheck.
	running sync.Map
}

// Server is what a schema check has found out about the server of a pool.
type Server struct {
	Cluster store.Cluster

	// Expires is when the check must be repeated. The zero time means never.
	Expires time.Time
}

type runningCheck struct {
	done chan struct{}

	// abandoned reports that the context of the check has ended. It is valid once done is closed.
	abandoned bool
}

// Ensure calls check unless that has already succeeded for pool. check must use ctx and conn.
func (c *CheckedPools) Ensure(ctx context.Context, pool, conn gorm.ConnPool, check func() error) error {
	_, err := c.EnsureServer(ctx, pool, conn, func() (Server, error) { return Server{}, check() })
	return err
}

// EnsureServer is Ensure for a check that also describes the server.
func (c *CheckedPools) EnsureServer(ctx context.Context, pool, conn gorm.ConnPool, check func() (Server, error)) (Server, error) {
	if err := gormconn.CheckComparable(pool); err != nil {
		return Server{}, err
	}
	if server, valid := c.validServer(pool); valid {
		return server, nil
	}
	if _, holdsNoConn := conn.(*sql.DB); holdsNoConn { // Otherwise the running check may be waiting for the caller's connection.
		endTurn := c.awaitTurn(ctx, pool)
		defer endTurn()
		if server, valid := c.validServer(pool); valid {
			return server, nil
		}
	}
	server, err := check()
	if err != nil {
		return Server{}, err
	}
	c.pools.Swap(pool, server)
	return server, nil
}

// Server returns the result of the latest successful check of pool, if there was one.
func (c *CheckedPools) Server(pool gorm.ConnPool) (server Server, checked bool) {
	if gormconn.CheckComparable(pool) != nil {
		return Server{}, false
	}
	return c.pools.Load(pool)
}

func (c *CheckedPools) validServer(pool gorm.ConnPool) (server Server, valid bool) {
	server, checked := c.pools.Load(pool)
	expired := !server.Expires.IsZero() && time.Now().After(server.Expires)
	return server, checked && !expired
}

// awaitTurn waits for the running check of pool, or until ctx ends. If there is none, later callers wait until end is called.
// Otherwise each delivery that waits for a connection when the process starts would find the pool unchecked.
//
// After a check has failed, all of its waiters continue together, because each turn could last a connect timeout.
func (c *CheckedPools) awaitTurn(ctx context.Context, pool gorm.ConnPool) (end func()) {
	own := &runningCheck{done: make(chan struct{})}
	for {
		stored, isRunning := c.running.LoadOrStore(pool, own)
		if !isRunning {
			break
		}
		other := stored.(*runningCheck)
		select {
		case <-other.done:
		case <-ctx.Done():
			return func() {}
		}
		if !other.abandoned {
			return func() {}
		}
	}
	return func() {
		own.abandoned = ctx.Err() != nil
		c.running.Delete(pool)
		close(own.done)
	}
}
