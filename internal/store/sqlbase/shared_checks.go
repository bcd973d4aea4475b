package sqlbase

import (
	"context"
	"database/sql"
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// SharedChecks lets concurrent callers share one schema check. Without it, each delivery that waits for a pool when the
// process starts would find the pool unchecked.
//
// The zero value is ready for use. It is safe for concurrent use.
type SharedChecks struct {
	// running maps a checkKey to its *runningCheck.
	running sync.Map
}

type checkKey struct{ conn, pool gorm.ConnPool }

type runningCheck struct {
	// done is closed when the other fields are final.
	done   chan struct{}
	server Server
	passed bool
	// abandoned reports that the context of the check has ended.
	abandoned bool
}

// Run calls check, which must use ctx and e, unless a check that is already running on the same pool passes.
//
// Errors are not shared, because they may concern only one caller. Nor do the others then take turns, because each turn
// could last a connect timeout.
func (s *SharedChecks) Run(ctx context.Context, e store.Executor, check func() (Server, error)) (Server, error) {
	_, holdsNoConn := e.Conn.(*sql.DB)
	if !holdsNoConn { // The running check may be waiting for the caller's connection.
		return check()
	}
	key := checkKey{conn: e.Conn, pool: e.Pool}
	own := &runningCheck{done: make(chan struct{})}
	for {
		stored, isRunning := s.running.LoadOrStore(key, own)
		if !isRunning {
			break
		}
		other := stored.(*runningCheck)
		select {
		case <-other.done:
		case <-ctx.Done():
			return check() // It fails at once, with the error that a wait for the pool would give.
		}
		if other.passed {
			return other.server, nil
		}
		if !other.abandoned {
			return check()
		}
	}

	defer close(own.done)
	defer s.running.Delete(key)
	server, err := check()
	own.server = server
	own.passed = err == nil
	own.abandoned = ctx.Err() != nil
	return server, err
}
