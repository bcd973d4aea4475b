package inbox

import (
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/logline"
)

// By default, database/sql keeps two idle connections. Workers return their connections between statements, so such a pool
// keeps closing and opening them, which can triple the database's load. Run does not change the application's pool, but
// logs a warning. It also stops sharing statements (see groups.go), because workers that wait for the same statement are idle
// together, so the pool would close even more connections.

const (
	// An occasion is an observation at which MaxIdleClosed has grown. A pool is reported after reconnectLimit occasions within
	// reconnectPeriod. Counting connections instead would also report a large pool that shrinks once after a burst.
	reconnectLimit  = 25
	reconnectPeriod = time.Minute
)

// reconnectDetector recognizes a pool whose idle limit is too low for its load.
type reconnectDetector struct {
	// closed is MaxIdleClosed at the last observation.
	closed int64

	periodEnd time.Time
	occasions int

	reported bool
}

// observe is called with the pool's statistics after each attempt. It reports true once, when the pool is first found to
// keep reconnecting.
func (r *reconnectDetector) observe(stats sql.DBStats, now time.Time) bool {
	if now.After(r.periodEnd) {
		r.periodEnd = now.Add(reconnectPeriod)
		r.occasions = 0
	}
	if stats.MaxIdleClosed > r.closed {
		r.closed = stats.MaxIdleClosed
		r.occasions++
	}
	// Ignore a pool without idle connections. A *sql.DB that wraps a pgxpool has an idle limit of zero on purpose: closing a
	// connection only returns it to the pgxpool.
	keepsIdleConns := stats.Idle > 0
	if r.reported || !keepsIdleConns || r.occasions < reconnectLimit {
		return false
	}
	r.reported = true
	return true
}

func (d *dispatcher) watchPool() {
	pool, hasStats := d.in.executor().Pool.(interface{ Stats() sql.DBStats })
	if hasStats && d.reconnects.observe(pool.Stats(), time.Now()) {
		d.in.canGroup.Store(false)
		logline.Warnf(d.ctx, d.in.db.Logger, "inbox: the connection pool keeps closing and reopening connections, which slows the workers and the database; "+
			"on the *sql.DB from gormDB.DB(), raise SetMaxIdleConns to the number of connections that the workers and your other queries use together")
	}
}
