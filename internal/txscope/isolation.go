package txscope

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// On PostgreSQL, a handler has the connection's level. At REPEATABLE READ its snapshot is that of the claim, so after a wait for a
// lock, it would not see what the lock's holder has written. A lock therefore fails the delivery until the application has chosen a level.

// CheckStatement implements sharedtx.Supervisor. It refuses a statement that takes a lock at REPEATABLE READ.
func (s *Scope) CheckStatement(ctx context.Context, query string) error {
	outermost := s.outermost()
	isClaim := s.Tx == nil
	if isClaim || !outermost.GuardsIsolation {
		return nil
	}
	if !sqltext.TakesLock(query) || outermost.isLibraryWrite(query) {
		return nil
	}
	level, err := s.Subtx.Transaction().ConnectionLevel(ctx)
	if err != nil || level != sql.LevelRepeatableRead {
		return err
	}
	err = s.IsolationError(fmt.Sprintf("the handler of %v uses a lock at %s, and at the connection's level, REPEATABLE READ, "+
		"it would not see what the lock's previous holder has written", outermost.Key.Key, callLine()))
	outermost.isolationRefusal.record(err)
	return err
}

// callLine returns the application's line that has sent the current statement.
func callLine() string {
	if line := gormconn.CallLine(gormconn.Callers()); line != "" {
		return line
	}
	return "an unknown line"
}
