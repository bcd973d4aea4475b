package sharedtx

import (
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// logEntry is an entry of a subtransaction's rollback log, which lists its savepoints and rollback hooks in order.
// Either savepoint or onRollback is set.
type logEntry struct {
	// savepoint is the name of a savepoint that was created on the subtransaction's own handle.
	savepoint string
	// released reports that the savepoint was released. It has no meaning for a hook.
	released bool
	// onRollback is called if the subtransaction is rolled back past this entry.
	onRollback func()
}

// fromBeginning is the savepoint name that stands for the beginning of a subtransaction.
const fromBeginning = ""

// OnRollback registers fn to be called if the work that s is doing now is rolled back.
func (s *Subtx) OnRollback(fn func()) { s.appendLog(logEntry{onRollback: fn}) }

// OnRollbackOfOpenWrites registers fn with each open transaction inside s that the calling goroutine began or was started
// in. An application's transaction that has not written does not call it. It waits for a running statement.
func (s *Subtx) OnRollbackOfOpenWrites(fn func()) {
	if !s.t.Shared() {
		return
	}
	current := Current()
	s.t.relock()
	defer s.t.unlock()
	for _, open := range s.t.open {
		if open == s || !open.Within(s) || !open.begunByCaller(current) {
			continue
		}
		open.OnRollback(func() {
			if open.isHandler || open.firstWriteCallers != nil {
				fn()
			}
		})
	}
}

// HasSavepoints reports whether s has recorded a savepoint or a rollback hook, so that some of its work may be rolled
// back separately.
func (s *Subtx) HasSavepoints() bool {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	return len(s.rollbackLog) > 0
}

// RecordSavepoint records a SAVEPOINT or ROLLBACK TO that is sent directly to the connection. It ignores other statements.
func (s *Subtx) RecordSavepoint(statement string) {
	verb, name, _ := sqltext.ParseSavepoint(statement)
	switch verb {
	case sqltext.VerbSavepoint:
		s.appendLog(logEntry{savepoint: name})
	case sqltext.VerbRollback:
		s.runRollbackHooks(name)
	}
}

// RecordRelease records a RELEASE that was sent directly to the connection, and has succeeded. It ignores other statements.
func (s *Subtx) RecordRelease(statement string) {
	verb, name, isSavepoint := sqltext.ParseSavepoint(statement)
	if isSavepoint && verb == sqltext.VerbRelease {
		s.logRelease(name)
	}
}

// logRelease marks the newest open savepoint with that name as released, and the later ones. Their hooks remain.
func (s *Subtx) logRelease(name string) {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	index, isOpen := s.findLogged(name)
	if !isOpen {
		return
	}
	for i := index; i < len(s.rollbackLog); i++ {
		s.rollbackLog[i].released = true
	}
}

// hasLoggedSavepoint reports whether the log has an open savepoint with that name.
func (s *Subtx) hasLoggedSavepoint(name string) bool {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	_, isOpen := s.findLogged(name)
	return isOpen
}

// findLogged returns the index of the newest open savepoint with that name. If there is none, it returns that of the newest
// released one, or -1. It requires Transaction.mu.
func (s *Subtx) findLogged(name string) (index int, isOpen bool) {
	index = -1
	for i, entry := range slices.Backward(s.rollbackLog) {
		if entry.savepoint != name {
			continue
		}
		if !entry.released {
			return i, true
		}
		index = max(index, i)
	}
	return index, false
}

func (s *Subtx) appendLog(entry logEntry) {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	s.rollbackLog = append(s.rollbackLog, entry)
}

// passHooksToParent is called when s commits. From then on, only a rollback of the parent can remove its work.
func (s *Subtx) passHooksToParent() {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	for _, entry := range s.rollbackLog {
		if entry.onRollback != nil {
			s.parent.rollbackLog = append(s.parent.rollbackLog, entry)
		}
	}
}

// runRollbackHooks removes and calls the hooks that were registered after a savepoint, newest first.
func (s *Subtx) runRollbackHooks(savepoint string) {
	for _, entry := range slices.Backward(s.truncateLog(savepoint)) {
		if entry.onRollback != nil {
			entry.onRollback()
		}
	}
}

// truncateLog removes and returns the entries after the savepoint with that name. It removes all entries if the name is
// fromBeginning or unknown. A released savepoint keeps the earlier hooks too, because its name may have been used again without GORM.
func (s *Subtx) truncateLog(savepoint string) []logEntry {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	length := 0
	if savepoint != fromBeginning {
		index, _ := s.findLogged(savepoint)
		length = index + 1
	}
	removed := s.rollbackLog[length:]
	s.rollbackLog = slices.Clip(s.rollbackLog[:length]) // A later append must not overwrite removed.
	return removed
}
