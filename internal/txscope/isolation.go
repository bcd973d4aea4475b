package txscope

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Until the application has chosen an isolation level, a statement that the default level could make wrong fails the delivery:
//
//   - On PostgreSQL, a handler has the connection's level. At REPEATABLE READ its snapshot is that of the claim, so after a
//     wait for a lock, it would not see what the lock's holder has written.
//   - On MySQL, a handler runs at READ COMMITTED for the same reason. It therefore lacks the gap locks that the connection's
//     level may have, with which a search keeps other transactions from inserting a row that it would have found.

// isolationGuard is the state of one transaction.
type isolationGuard struct {
	// searches has the UPDATE and DELETE statements that no INSERT has followed, by table. The connection lock guards it.
	searches map[string]map[string]bool

	mu sync.Mutex
	// refusal is the error of the first statement that was refused.
	refusal error
	// keyLocks has the line of each locking read by primary key, by its SQL.
	keyLocks map[string]string
	// missedLock is the line of such a read that has found no row, or "".
	missedLock string
	// wrote reports that a statement has changed one of the application's rows.
	wrote bool
}

// CheckStatement implements sharedtx.Supervisor.
func (s *Scope) CheckStatement(ctx context.Context, query string) error {
	outermost := s.outermost()
	isClaim := s.Tx == nil
	if isClaim || !outermost.GuardsIsolation {
		return nil
	}
	keys, hasGapLocks := s.Dialect.(store.GapLocks)
	if hasGapLocks {
		return outermost.checkGapLocks(ctx, keys, query)
	}
	return outermost.checkSnapshot(ctx, query)
}

// checkSnapshot refuses a statement that takes a lock, or runs under a mutex, at REPEATABLE READ.
func (s *Scope) checkSnapshot(ctx context.Context, query string) error {
	if s.criticalSections.Load() == 0 && !sqltext.TakesLock(query) {
		return nil
	}
	level, err := s.Subtx.Transaction().ConnectionLevel(ctx)
	if err != nil || level != sql.LevelRepeatableRead {
		return err
	}
	return s.refuseIsolation("uses a lock at %s, and at the connection's level, REPEATABLE READ, "+
		"it would not see what the lock's previous holder has written", callLine())
}

// checkGapLocks refuses a locking read, and an INSERT into a table that an UPDATE or a DELETE has searched. A search for one
// primary key is exempt: it locks no gap if it finds its row, and otherwise the key prevents a duplicate.
func (s *Scope) checkGapLocks(ctx context.Context, keys store.GapLocks, query string) error {
	written := sqltext.WrittenTable(query)
	_, table := splitTable(strings.ToLower(written)) // Two statements may spell one table differently.
	switch {
	case s.isLibraryTable(written):
		return nil
	case sqltext.HasLockingSelect(query):
		return s.checkLockingRead(ctx, keys, query)
	case sqltext.IsUpdateOrDelete(query):
		s.isolation.addSearch(table, query)
		return nil
	case s.isolation.searches[table] != nil && sqltext.IsPlainInsert(query):
		return s.checkInsert(ctx, keys, table)
	}
	return nil
}

func (s *Scope) checkLockingRead(ctx context.Context, keys store.GapLocks, query string) error {
	if locksGaps, err := s.connectionLocksGaps(ctx); !locksGaps {
		return err
	}
	byKey, err := s.searchesByKey(ctx, keys, query)
	if err != nil {
		return err
	}
	if !byKey {
		return s.refuseIsolation("makes a locking read at %s, "+needsGapLocks, callLine())
	}
	s.isolation.addKeyLock(query, callLine())
	return nil
}

func (s *Scope) checkInsert(ctx context.Context, keys store.GapLocks, table string) error {
	if locksGaps, err := s.connectionLocksGaps(ctx); !locksGaps {
		return err
	}
	for query := range s.isolation.searches[table] {
		byKey, err := s.searchesByKey(ctx, keys, query)
		if err != nil {
			return err
		}
		if !byKey {
			return s.refuseIsolation("inserts at %s after an UPDATE or DELETE of the same table, "+needsGapLocks, callLine())
		}
	}
	delete(s.isolation.searches, table)
	return nil
}

const needsGapLocks = "which keeps others from inserting at the connection's level, but not at READ COMMITTED"

func (s *Scope) connectionLocksGaps(ctx context.Context) (bool, error) {
	level, err := s.Subtx.Transaction().ConnectionLevel(ctx)
	return level >= sql.LevelRepeatableRead, err
}

// searchesByKey reports whether a statement's WHERE clause has a value for each column of its table's primary key.
func (s *Scope) searchesByKey(ctx context.Context, keys store.GapLocks, query string) (bool, error) {
	search, ok := sqltext.ParseSearch(query)
	if !ok {
		return false, nil
	}
	t := s.Subtx.Transaction()
	key, err := keys.PrimaryKey(ctx, store.Executor{Conn: t.Conn, Pool: t.Pool}, search.Table)
	isOpen := func(column string) bool {
		return !slices.ContainsFunc(search.Fixed, func(fixed string) bool { return strings.EqualFold(fixed, column) })
	}
	return len(key) > 0 && !slices.ContainsFunc(key, isOpen), err
}

// isLibraryTable reports whether a table is that of the keys or of the inbox, whose statements are written for any level.
func (s *Scope) isLibraryTable(table string) bool {
	var keys store.Table
	keys.Schema, keys.Name = splitTable(s.Key.Table)
	return table == s.Key.Table || table == keys.Inbox().String()
}

// recordForIsolation is called for a handler's statement that has succeeded.
func (s *Scope) recordForIsolation(statement sharedtx.Statement) {
	outermost := s.outermost()
	if _, hasGapLocks := s.Dialect.(store.GapLocks); !hasGapLocks || !outermost.GuardsIsolation {
		return
	}
	guard := &outermost.isolation
	guard.mu.Lock()
	defer guard.mu.Unlock()
	if statement.NoRows && guard.missedLock == "" {
		guard.missedLock = guard.keyLocks[statement.Query]
	}
	if !guard.wrote {
		guard.wrote = s.changedRows(statement) && !s.isLibraryTable(sqltext.WrittenTable(statement.Query))
	}
}

// refuseMissedLock is called if the handler is about to commit. A lock by primary key that has found no row relies on a gap
// lock, but only if the handler writes. It may otherwise just report that the row does not exist.
func (s *Scope) refuseMissedLock() error {
	if line := s.isolation.missedLockOfWriter(); line != "" {
		return s.refuseIsolation("writes, and has locked a row that does not exist at %s, "+needsGapLocks, line)
	}
	return nil
}

// refuseIsolation fails the delivery of an outermost handler. cause has a verb for the line.
func (s *Scope) refuseIsolation(cause, line string) error {
	err := s.Owner.IsolationError(fmt.Sprintf("the handler of %v ", s.Key.Key) + fmt.Sprintf(cause, line))
	s.isolation.mu.Lock()
	defer s.isolation.mu.Unlock()
	if s.isolation.refusal == nil {
		s.isolation.refusal = err
	}
	return err
}

// IsolationRefusal returns the error of the first statement in the transaction that needs a choice of isolation level, or nil.
func (s *Scope) IsolationRefusal() error {
	if s.Subtx == nil {
		return nil
	}
	guard := &s.outermost().isolation
	guard.mu.Lock()
	defer guard.mu.Unlock()
	return guard.refusal
}

func (g *isolationGuard) addSearch(table, query string) {
	if g.searches == nil {
		g.searches = make(map[string]map[string]bool)
	}
	if g.searches[table] == nil {
		g.searches[table] = make(map[string]bool)
	}
	g.searches[table][query] = true
}

func (g *isolationGuard) addKeyLock(query, line string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.keyLocks == nil {
		g.keyLocks = make(map[string]string)
	}
	g.keyLocks[query] = line
}

func (g *isolationGuard) missedLockOfWriter() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.wrote {
		return ""
	}
	return g.missedLock
}

// callLine returns the application's line that has sent the current statement.
func callLine() string {
	if line := gormconn.CallLine(gormconn.Callers()); line != "" {
		return line
	}
	return "an unknown line"
}
