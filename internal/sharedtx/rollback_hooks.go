package sharedtx

import (
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// logEntry is an entry of a subtransaction's rollback log, which lists its savepoints and rollback hooks in order.
// Exactly one field is set.
type logEntry struct {
	// savepoint is the name of a savepoint that was created on the subtransaction's own handle.
	savepoint string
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

// RecordSavepoint records a savepoint statement that has succeeded directly on the connection. It ignores other statements.
func (s *Subtx) RecordSavepoint(statement string) {
	verb, name, _ := sqltext.ParseSavepoint(statement)
	switch verb {
	case sqltext.VerbSavepoint:
		s.appendLog(logEntry{savepoint: name})
	case sqltext.VerbRelease:
		s.removeLoggedSavepoints(name)
	case sqltext.VerbRollback:
		s.runRollbackHooks(name)
	}
}

func (s *Subtx) appendLog(entry logEntry) {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	s.rollbackLog = append(s.rollbackLog, entry)
}

func (s *Subtx) hasLoggedSavepoint(name string) bool {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	return slices.ContainsFunc(s.rollbackLog, func(entry logEntry) bool { return entry.savepoint == name })
}

// removeLoggedSavepoints removes the newest savepoint with that name from the log, and the later ones. Their hooks remain.
func (s *Subtx) removeLoggedSavepoints(name string) {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	for index, entry := range slices.Backward(s.rollbackLog) {
		if entry.savepoint == name {
			hooks := slices.DeleteFunc(s.rollbackLog[index:], func(later logEntry) bool { return later.onRollback == nil })
			s.rollbackLog = s.rollbackLog[:index+len(hooks)]
			return
		}
	}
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

// truncateLog removes and returns the entries after the newest savepoint with that name. It removes all entries if the
// name is fromBeginning or unknown.
func (s *Subtx) truncateLog(savepoint string) []logEntry {
	s.t.mu.Lock()
	defer s.t.mu.Unlock()
	length := 0
	if savepoint != fromBeginning {
		length = len(s.rollbackLog)
		for length > 0 && s.rollbackLog[length-1].savepoint != savepoint {
			length--
		}
	}
	removed := s.rollbackLog[length:]
	s.rollbackLog = slices.Clip(s.rollbackLog[:length]) // A later append must not overwrite removed.
	return removed
}
