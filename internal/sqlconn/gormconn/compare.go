package gormconn

import (
	"context"
	"database/sql"
	"sync"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/poolmap"
)

// IDQuery asks a server where conn leads.
type IDQuery func(ctx context.Context, conn gorm.ConnPool) (id string, err error)

// identifyTimeout limits the wait for a pool, whose connections may all be waiting for the caller's locks.
const identifyTimeout = 5 * time.Second

// Identify runs query on pool. If the pool is full, it uses one temporary connection, because the caller may be holding the
// pool's last one.
func Identify(ctx context.Context, pool gorm.ConnPool, query IDQuery) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, identifyTimeout)
	defer cancel()
	if plain, isPlain := pool.(*sql.DB); isPlain && isFull(plain) && CanReadConnector() {
		sibling := openSibling(plain)
		defer sibling.Close()
		return query(ctx, sibling)
	}
	return query(ctx, pool)
}

func isFull(pool *sql.DB) bool {
	stats := pool.Stats()
	return stats.MaxOpenConnections > 0 && stats.InUse >= stats.MaxOpenConnections
}

// Comparisons remembers whether two pools have returned the same ID. It does not keep the IDs, which change when a server
// restarts. The pools must be comparable.
//
// The zero value is ready for use. It is safe for concurrent use.
type Comparisons struct {
	// mu serializes the calls of Store.
	mu     sync.Mutex
	byPool poolmap.Map[*poolmap.Map[bool]]
}

// Load returns the result of comparing pool with other, if there is one.
func (c *Comparisons) Load(pool, other gorm.ConnPool) (isSame, found bool) {
	results, found := c.byPool.Load(pool)
	if !found {
		return false, false
	}
	return results.Load(other)
}

// Store records the result of comparing pool with other.
func (c *Comparisons) Store(pool, other gorm.ConnPool, isSame bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	results, found := c.byPool.Load(pool)
	if !found {
		results = new(poolmap.Map[bool])
		c.byPool.Swap(pool, results)
	}
	results.Swap(other, isSame)
}
