package sharedtx

import (
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// logEntry is a savepoint on a part's own handle, or what to call if the part is undone from there on.
type logEntry struct {
	savepoint  string
	onRollback func()
}

// OnRollback has fn called if what p does at this moment is undone.
func (p *Subtx) OnRollback(fn func()) { p.appendLog(logEntry{onRollback: fn}) }

// HasSavepoints reports whether a part of what p does may be undone.
func (p *Subtx) HasSavepoints() bool {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	return len(p.rollbackLog) > 0
}

// RecordSavepoint notes a statement about a savepoint that goes straight to the connection.
func (p *Subtx) RecordSavepoint(statement string) {
	switch verb, name, _ := sqltext.ParseSavepoint(statement); verb {
	case "SAVEPOINT":
		p.appendLog(logEntry{savepoint: name})
	case "ROLLBACK":
		p.runRollbackHooks(name)
	}
}

func (p *Subtx) appendLog(s logEntry) {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	p.rollbackLog = append(p.rollbackLog, s)
}

// passHooksToParent leaves it to the part around to go back.
func (p *Subtx) passHooksToParent() {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	for _, step := range p.rollbackLog {
		if step.onRollback != nil {
			p.parent.rollbackLog = append(p.parent.rollbackLog, step)
		}
	}
}

// runRollbackHooks tells those who asked that p goes back to a savepoint on its own handle, or to its beginning.
func (p *Subtx) runRollbackHooks(savepoint string) {
	p.t.mu.Lock()
	since := len(p.rollbackLog)
	for since > 0 && (savepoint == "" || p.rollbackLog[since-1].savepoint != savepoint) {
		since--
	}
	undone := p.rollbackLog[since:]
	p.rollbackLog = p.rollbackLog[:since:since]
	p.t.mu.Unlock()
	for _, step := range slices.Backward(undone) {
		if step.onRollback != nil {
			step.onRollback()
		}
	}
}
