package txscope

import (
	"fmt"
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/mocked"
)

// A local change of PostgreSQL's search path outlasts the handler. If the name of the key table has no schema, the
// completion and the later calls in a caller's transaction would then use a different table.

// savedSearchPath is the search path from before a handler's first local change.
type savedSearchPath struct {
	mu sync.Mutex
	// state is nil if the handler has made no change.
	state *searchPathState
}

type searchPathState struct {
	Path string `gorm:"column:path"`
	// KeyTable is the OID that the name of the key table had.
	KeyTable string `gorm:"column:key_table"`
}

// saveSearchPath is called before db runs a statement that changes the search path for the transaction.
func (s *Scope) saveSearchPath(db *gorm.DB) {
	s.searchPath.mu.Lock()
	defer s.searchPath.mu.Unlock()
	if s.searchPath.state != nil || mocked.Is(s.Database()) {
		return
	}
	const query = "SELECT current_setting('search_path') AS path, CAST(CAST(to_regclass(?) AS oid) AS text) AS key_table"
	var state searchPathState
	// Only a mock or a broken transaction fails this query, and the handler's own statement then reports the latter.
	if db.Session(&gorm.Session{NewDB: true}).Raw(query, store.QuoteName(s.Key.Table)).Find(&state).Error == nil {
		s.searchPath.state = &state
	}
}

// restoreSearchPath undoes the handler's local changes if they hide the key table from a statement that may follow.
// Otherwise the path stays, because deferred triggers may depend on it.
func (s *Scope) restoreSearchPath() error {
	s.searchPath.mu.Lock()
	state := s.searchPath.state
	s.searchPath.mu.Unlock()
	if state == nil {
		return nil
	}
	onlyCommitFollows := s.Parent == nil && !s.Owner.HasResponse()
	if onlyCommitFollows {
		return nil
	}
	const query = "SELECT set_config('search_path', ?, true) WHERE CAST(CAST(to_regclass(?) AS oid) AS text) IS DISTINCT FROM ?"
	err := s.Tx.Session(&gorm.Session{NewDB: true}).Exec(query, state.Path, store.QuoteName(s.Key.Table), state.KeyTable).Error
	if err != nil && !s.Dialect.IsTxAborted(err) { // The commit explains an aborted transaction.
		return fmt.Errorf("idempotency: restore the search path: %w", err)
	}
	return nil
}
