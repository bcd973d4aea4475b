package postgres

import (
	"sync/atomic"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// sessionHabits records which settings the application has been seen to change. Asking the server for the role or the search
// path costs a round trip, so the store asks only from then on.
type sessionHabits struct {
	switchesRole     atomic.Bool
	leavesSearchPath atomic.Bool

	fences roleFences
}

// WatchSettings implements store.SettingsWatcher.
func (s *Store) WatchSettings(query string, args []any) {
	role, searchPath := sqltext.RoleAndPathChanges(query, args)
	if role != sqltext.Unchanged {
		s.session.switchesRole.Store(true)
	}
	if searchPath == sqltext.ForSession && s.table.Schema == "" {
		s.session.leavesSearchPath.Store(true)
	}
}
