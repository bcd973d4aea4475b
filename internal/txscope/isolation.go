package txscope

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Until the application has chosen an isolation level, a statement that the default level could make wrong fails the delivery:
//
//   - On PostgreSQL, a handler has the connection's level. At REPEATABLE READ its snapshot is that of the claim, so after a
//     wait for a lock, it would not see what the lock's holder has written.
//   - On MySQL, a handler runs at READ COMMITTED for the same reason. It therefore lacks gap locks: see gap_locks.go.

// isolationGuard is the state of those checks.
type isolationGuard struct {
	// refusal is the error of the first statement that needs a chosen level.
	refusal  firstError
	searches searches
}

// CheckStatement implements sharedtx.Supervisor.
func (s *Scope) CheckStatement(ctx context.Context, query string) error {
	outermost := s.outermost()
	isClaim := s.Tx == nil
	if isClaim || !outermost.GuardsIsolation {
		return nil
	}
	if server, hasGapLocks := s.Store.(store.GapLocks); hasGapLocks {
		return outermost.checkGapLocks(ctx, server, query)
	}
	return outermost.checkSnapshot(ctx, query)
}

// checkSnapshot refuses a statement that takes a lock, or runs under a mutex, at REPEATABLE READ.
func (s *Scope) checkSnapshot(ctx context.Context, query string) error {
	usesLock := s.locks.criticalSections.Load() > 0 || sqltext.TakesLock(query)
	if !usesLock || s.isLibraryWrite(query) {
		return nil
	}
	level, err := s.Subtx.Transaction().ConnectionLevel(ctx)
	if err != nil || level != sql.LevelRepeatableRead {
		return err
	}
	return s.refuseIsolation("uses a lock at " + callLine() + ", and at the connection's level, REPEATABLE READ, " +
		"it would not see what the lock's previous holder has written")
}

// refuseIsolation fails the delivery of an outermost handler, which does what cause says.
func (s *Scope) refuseIsolation(cause string) error {
	err := s.IsolationError(fmt.Sprintf("the handler of %v %s", s.Key.Key, cause))
	s.isolation.refusal.record(err)
	return err
}

// callLine returns the application's line that has sent the current statement.
func callLine() string {
	if line := gormconn.CallLine(gormconn.Callers()); line != "" {
		return line
	}
	return "an unknown line"
}
