package txscope

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/gorm-idempotency/idempotency/internal/sharedtx"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// A store that takes a lock of the database session, writes, and releases the lock expects its write to be visible by then. In a
// handler that write has not committed, so the next holder would read the old row, and an update would be lost.
//
// The release itself runs, so the connection does not keep the lock. The delivery fails when the handler returns nil, unless the
// write has been rolled back by then.

// sessionLocks follows the session locks of one transaction.
type sessionLocks struct {
	mu sync.Mutex
	// held has an entry for each attempt to take a lock, because a store may discard the result. A failed attempt is never released.
	held     []heldLock
	releases []lockRelease
	// writes are those that ran while held had an entry. Of the others, an ordinary delivery pays only for wroteWithoutLock.
	writes           []*lockedWrite
	wroteWithoutLock bool
}

type heldLock struct {
	name string
	// firstWrite is the index in sessionLocks.writes of the first write under the lock.
	firstWrite int
}

// lockRelease is a statement that has released a lock after a write.
type lockRelease struct {
	line   string
	writes []*lockedWrite
	// coversUntracked reports that the lock may also have covered a write that is not in writes.
	coversUntracked bool
}

type lockedWrite struct {
	subtx                 *sharedtx.Subtx
	rolledBackToSavepoint atomic.Bool
}

// recordSessionLocks is called for a handler's statement that has succeeded. A write counts even if it has changed no row, so
// that the first test finds the mistake. An inner call's key is no write of the application.
func (s *Scope) recordSessionLocks(statement sharedtx.Statement) {
	syntax := s.Store.Syntax()
	taken, released := syntax.SessionLocks(statement.Query, statement.Args)
	isWrite := syntax.ModifiesRows(statement.Query) && sqltext.WrittenTable(statement.Query) != s.Key.Table

	l := &s.outermost().sessionLocks
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, name := range taken {
		l.held = append(l.held, heldLock{name: name, firstWrite: len(l.writes)})
	}
	if isWrite {
		l.recordWrite(s, statement)
	}
	for _, name := range released {
		l.recordRelease(name)
	}
}

func (l *sessionLocks) recordWrite(s *Scope, statement sharedtx.Statement) {
	if len(l.held) == 0 {
		l.wroteWithoutLock = true
		return
	}
	write := &lockedWrite{subtx: cmp.Or(statement.Subtx, s.Subtx)}
	l.writes = append(l.writes, write)
	if statement.Subtx != nil {
		statement.Subtx.OnRollbackToOwnSavepoint(func() { write.rolledBackToSavepoint.Store(true) })
	}
}

func (l *sessionLocks) recordRelease(name string) {
	lock, isKnown := l.remove(name)
	// An unknown lock was taken before the call, in a database function, or with other SQL for its name. It may cover any write.
	release := lockRelease{writes: l.writes[lock.firstWrite:], coversUntracked: !isKnown && l.wroteWithoutLock}
	if len(release.writes) > 0 || release.coversUntracked {
		release.line = callLine()
		l.releases = append(l.releases, release)
	}
}

// remove ends the latest hold of a lock, since the locks are reentrant. For sqltext.AllLocks, it returns the oldest of all.
func (l *sessionLocks) remove(name string) (lock heldLock, found bool) {
	if name == sqltext.AllLocks && len(l.held) > 0 {
		oldest := l.held[0]
		l.held = nil
		return oldest, true
	}
	for i, lock := range slices.Backward(l.held) {
		if lock.name == name {
			l.held = slices.Delete(l.held, i, i+1)
			return lock, true
		}
	}
	return heldLock{}, false
}

// earlyUnlock returns the line that has released a lock over a write that would commit, or "".
func (l *sessionLocks) earlyUnlock() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, release := range l.releases {
		if release.coversUntracked || slices.ContainsFunc(release.writes, (*lockedWrite).wouldCommit) {
			return release.line
		}
	}
	return ""
}

func (w *lockedWrite) wouldCommit() bool {
	for subtx := w.subtx; subtx != nil; subtx = subtx.Parent() {
		if subtx.Discarded() {
			return false
		}
	}
	return !w.rolledBackToSavepoint.Load()
}
