package txscope

import (
	"context"
	"database/sql"
	"slices"
	"strings"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// At MySQL's REPEATABLE READ, a locking read, an UPDATE and a DELETE keep other transactions from inserting a row that they would
// have found. This file refuses the handlers that may rely on that: those with a locking read, and those that insert into a table
// after an UPDATE or DELETE of it. A statement that finds its row by a unique key locks no gap, and is exempt.
//
// An upsert counts as an insert, because GORM sends one for Save and for associations, whether or not a key protects the row.

const needsGapLocks = ", which keeps others from inserting at the connection's level, but not at READ COMMITTED"

// searches is what the statements of one transaction have looked for.
type searches struct {
	mu sync.Mutex
	// writes has the UPDATE and DELETE statements that no insert has followed, by the result of tableKey and then by their SQL.
	// The value is the line at which the statement has first changed no row, or "".
	writes map[string]map[string]string
	// keyLocks has the line of each locking read by a unique key, by its SQL.
	keyLocks map[string]string
	// missedLock is the line of such a read that has returned no row, or "".
	missedLock string
	// wrote reports that a statement has changed one of the application's rows.
	wrote bool
}

// checkGapLocks is CheckStatement for MySQL.
func (s *Scope) checkGapLocks(ctx context.Context, server store.GapLocks, query string) error {
	if s.isLibraryWrite(query) {
		return nil
	}
	if sqltext.HasLockingSelect(query) {
		return s.checkLockingRead(ctx, server, query)
	}
	if sqltext.IsInsert(query) {
		return s.checkInsert(ctx, server, s.isolation.searches.takeWrites(tableKey(query)))
	}
	return nil
}

func (s *Scope) checkLockingRead(ctx context.Context, server store.GapLocks, query string) error {
	if locksGaps, err := s.connectionLocksGaps(ctx); !locksGaps {
		return err
	}
	byKey, err := s.searchesByKey(ctx, server, query)
	if err != nil {
		return err
	}
	if !byKey {
		return s.refuseIsolation("makes a locking read at " + callLine() + " that is not for one row by its key" + needsGapLocks)
	}
	s.isolation.searches.addKeyLock(query, callLine())
	return nil
}

// checkInsert is called before an insert. writes is the entry of its table in searches.writes.
func (s *Scope) checkInsert(ctx context.Context, server store.GapLocks, writes map[string]string) error {
	if len(writes) == 0 {
		return nil
	}
	if locksGaps, err := s.connectionLocksGaps(ctx); !locksGaps {
		return err
	}
	line := callLine()
	for query, missedAt := range writes {
		byKey, err := s.searchesByKey(ctx, server, query)
		if err != nil {
			return err
		}
		// Save of a new row misses it and inserts it in one call, and its result does not depend on the order of two such calls.
		missedInOtherCall := missedAt != "" && missedAt != line
		if !byKey || missedInOtherCall {
			return s.refuseIsolation("inserts at " + line + " after an UPDATE or DELETE of the same table" + needsGapLocks)
		}
	}
	return nil
}

func (s *Scope) connectionLocksGaps(ctx context.Context) (bool, error) {
	level, err := s.Subtx.Transaction().ConnectionLevel(ctx)
	return level >= sql.LevelRepeatableRead, err
}

// searchesByKey reports whether a statement's WHERE clause has a value for each column of one of its table's unique keys.
func (s *Scope) searchesByKey(ctx context.Context, server store.GapLocks, query string) (bool, error) {
	search, ok := sqltext.ParseSearch(query)
	if !ok {
		return false, nil
	}
	t := s.Subtx.Transaction()
	keys, err := server.UniqueKeys(ctx, store.Executor{Conn: t.Conn, Pool: t.Pool}, search.Table)
	if err != nil {
		return false, err
	}
	lacksValue := func(column string) bool {
		return !slices.ContainsFunc(search.Fixed, func(fixed string) bool { return strings.EqualFold(fixed, column) })
	}
	for _, columns := range keys {
		if !slices.ContainsFunc(columns, lacksValue) {
			return true, nil
		}
	}
	return false, nil
}

// recordSearch is called for a handler's statement that has succeeded.
func (s *Scope) recordSearch(statement sharedtx.Statement) {
	outermost := s.outermost()
	_, hasGapLocks := s.Store.(store.GapLocks)
	if !hasGapLocks || !outermost.GuardsIsolation || s.isLibraryWrite(statement.Query) {
		return
	}
	all := &outermost.isolation.searches
	all.mu.Lock()
	defer all.mu.Unlock()
	all.wrote = all.wrote || s.changedRows(statement)
	if statement.NoRows && all.missedLock == "" {
		all.missedLock = all.keyLocks[statement.Query]
	}
	if sqltext.IsUpdateOrDelete(statement.Query) {
		all.addWriteLocked(statement)
	}
}

// refuseMissedLock is called if the handler is about to commit. A lock by key that has returned no row relies on a gap lock, but
// only if the handler writes. It may otherwise just report that the row does not exist.
func (s *Scope) refuseMissedLock() error {
	if line := s.isolation.searches.missedLockOfWriter(); line != "" {
		return s.refuseIsolation("writes, and has a locking read at " + line + " that returned no row" + needsGapLocks)
	}
	return nil
}

// tableKey returns the table of a write without its database and in lower case, because two statements may spell it differently.
func tableKey(query string) string {
	_, table := splitTable(sqltext.WrittenTable(query))
	return strings.ToLower(table)
}

// addWriteLocked requires all.mu.
func (all *searches) addWriteLocked(statement sharedtx.Statement) {
	table := tableKey(statement.Query)
	if all.writes == nil {
		all.writes = make(map[string]map[string]string)
	}
	if all.writes[table] == nil {
		all.writes[table] = make(map[string]string)
	}
	missedAt := all.writes[table][statement.Query]
	if missedAt == "" && statement.NoRows {
		missedAt = callLine()
	}
	all.writes[table][statement.Query] = missedAt
}

func (all *searches) takeWrites(table string) map[string]string {
	all.mu.Lock()
	defer all.mu.Unlock()
	writes := all.writes[table]
	delete(all.writes, table)
	return writes
}

func (all *searches) addKeyLock(query, line string) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.keyLocks == nil {
		all.keyLocks = make(map[string]string)
	}
	all.keyLocks[query] = line
}

func (all *searches) missedLockOfWriter() string {
	all.mu.Lock()
	defer all.mu.Unlock()
	if !all.wrote {
		return ""
	}
	return all.missedLock
}
