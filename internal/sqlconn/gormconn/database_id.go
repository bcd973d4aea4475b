package gormconn

import (
	"context"
	"database/sql"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// databaseIDTimeout limits the wait for a pool, whose connections may all be waiting for the caller's locks.
const databaseIDTimeout = 5 * time.Second

// DatabaseID calls the dialect's method on pool. If the pool is full, it uses one temporary connection, because the caller
// may be holding the pool's last one.
func DatabaseID(ctx context.Context, pool gorm.ConnPool, dialect store.Dialect) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, databaseIDTimeout)
	defer cancel()
	if plain, isPlain := pool.(*sql.DB); isPlain && isFull(plain) && CanReadConnector() {
		sibling := openSibling(plain)
		defer sibling.Close()
		return dialect.DatabaseID(ctx, sibling)
	}
	return dialect.DatabaseID(ctx, pool)
}

func isFull(pool *sql.DB) bool {
	stats := pool.Stats()
	return stats.MaxOpenConnections > 0 && stats.InUse >= stats.MaxOpenConnections
}
