package sharedtx

import (
	"context"
	"sync/atomic"
	"time"
)

// directStatements are the statements on the handler's own handle. They run past this package, at full speed, until somebody else
// uses the transaction; those that are on their way at that moment are accounted for here.
type directStatements struct {
	running atomic.Int32
	wrote   atomic.Bool // since somebody else has used the transaction
}

// Shared reports whether others than the handler's own handle have used the transaction.
func (t *Transaction) Shared() bool { return t.shared.Load() }

// BeginDirect is called right before a statement on the handler's own handle is sent, and reports whether the statement
// goes straight to the connection: if it has to, or if nobody shares the transaction. Else it belongs on [Part.Tx].
func (t *Transaction) BeginDirect(hasTo bool) bool {
	if !hasTo && t.shared.Load() {
		return false
	}
	first := t.direct.running.Add(1) == 1
	if !hasTo && (t.shared.Load() || !first) { // since a moment ago, or another goroutine is at work on the same handle
		t.direct.running.Add(-1)
		return false
	}
	return true
}

// EndDirect is called right after a statement that went straight to the connection.
func (t *Transaction) EndDirect(wrote bool, err error) {
	if wrote {
		t.direct.wrote.Store(true)
	}
	t.direct.running.Add(-1)
	if err != nil && !t.Dialect.ErrorAbortsTx() && t.Shared() && t.lock(context.Background()) == nil {
		defer t.unlock()
		t.checkAfterStatementRollback(&t.root, err)
	}
}

// directGracePeriod is longer than GORM takes from its callbacks to sending a statement.
const directGracePeriod = 5 * time.Millisecond

// awaitDirect lets those end that were on their way when others began to use the transaction: pgx spoils rows that are
// being read when more is sent. If the connection answers after a moment, this call comes from a plugin's callback, in
// the middle of such a statement.
func (t *Transaction) awaitDirect(ctx context.Context) {
	for began := time.Now(); t.direct.running.Load() > 0; time.Sleep(directGracePeriod / 50) {
		if time.Since(began) < directGracePeriod {
			continue
		}
		_, err := t.Conn.ExecContext(ctx, "SELECT 1")
		if err == nil || t.Dialect.IsFromServer(err) || ctx.Err() != nil || time.Since(began) > internalTimeout {
			return
		}
	}
}
