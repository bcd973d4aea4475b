package sharedtx

import (
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// step is a savepoint on a part's own handle, or what to call if the part is undone from there on.
type step struct {
	savepoint string
	undone    func()
}

// OnRollback has fn called if what p does at this moment is undone.
func (p *Subtx) OnRollback(fn func()) { p.note(step{undone: fn}) }

// HasSavepoints reports whether a part of what p does may be undone.
func (p *Subtx) HasSavepoints() bool {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	return len(p.steps) > 0
}

// RecordSavepoint notes a statement about a savepoint that goes straight to the connection.
func (p *Subtx) RecordSavepoint(statement string) {
	switch verb, name, _ := sqltext.ParseSavepoint(statement); verb {
	case "SAVEPOINT":
		p.note(step{savepoint: name})
	case "ROLLBACK":
		p.backTo(name)
	}
}

func (p *Subtx) note(s step) {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	p.steps = append(p.steps, s)
}

// handOver leaves it to the part around to go back.
func (p *Subtx) handOver() {
	p.t.mu.Lock()
	defer p.t.mu.Unlock()
	for _, step := range p.steps {
		if step.undone != nil {
			p.around.steps = append(p.around.steps, step)
		}
	}
}

// backTo tells those who asked that p goes back to a savepoint on its own handle, or to its beginning.
func (p *Subtx) backTo(savepoint string) {
	p.t.mu.Lock()
	since := len(p.steps)
	for since > 0 && (savepoint == "" || p.steps[since-1].savepoint != savepoint) {
		since--
	}
	undone := p.steps[since:]
	p.steps = p.steps[:since:since]
	p.t.mu.Unlock()
	for _, step := range slices.Backward(undone) {
		if step.undone != nil {
			step.undone()
		}
	}
}
