package postgres

import (
	"sync"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
)

// roleFences keep the statements of the application's other goroutines out of a transaction while the library has left its role.
// They would otherwise bypass row-level security. The zero value is ready for use.
type roleFences struct {
	mu sync.Mutex

	// inUse has an entry only while a transaction is running a statement.
	inUse map[gorm.ConnPool]*roleFence
}

// roleFence is read-locked for the application's statements, and locked for the library's.
type roleFence struct {
	sync.RWMutex

	users int
}

// BeginStatement implements store.SettingsWatcher.
func (s *Store) BeginStatement(conn gorm.ConnPool) (end func()) {
	mayLeaveRole := s.session.switchesRole.Load() && gormconn.InTransaction(conn) && gormconn.CheckComparable(conn) == nil
	if !mayLeaveRole {
		return nil
	}
	fence, release := s.session.fences.use(conn)
	fence.RLock()
	return func() {
		fence.RUnlock()
		release()
	}
}

// tryClose returns nil if tx is running a statement. It does not wait for that, because the caller may be one of its callbacks.
func (f *roleFences) tryClose(tx gorm.ConnPool) (reopen func()) {
	if gormconn.CheckComparable(tx) != nil {
		return nil
	}
	fence, release := f.use(tx)
	if !fence.TryLock() {
		release()
		return nil
	}
	return func() {
		fence.Unlock()
		release()
	}
}

func (f *roleFences) use(tx gorm.ConnPool) (fence *roleFence, release func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.inUse == nil {
		f.inUse = make(map[gorm.ConnPool]*roleFence)
	}
	fence = f.inUse[tx]
	if fence == nil {
		fence = new(roleFence)
		f.inUse[tx] = fence
	}
	fence.users++
	return fence, func() {
		f.mu.Lock()
		defer f.mu.Unlock()
		fence.users--
		if fence.users == 0 {
			delete(f.inUse, tx)
		}
	}
}
