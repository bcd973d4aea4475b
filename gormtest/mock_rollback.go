package gormtest

import (
	"context"
	"sync"
	"time"
)

// rollbackGrace limits the wait for a rollback, which cannot begin while a statement of its transaction is running.
const rollbackGrace = 5 * time.Second

// openTransactions has the transactions of a mock that have neither committed nor rolled back.
//
// When a transaction's context ends, database/sql rolls it back on another goroutine. Without a wait, that ROLLBACK would
// race with the test's next statement, and with the check of its expectations.
type openTransactions struct {
	// byConn maps a *mockConn to its openTransaction.
	byConn sync.Map
}

type openTransaction struct {
	contextEnded <-chan struct{}
	ended        chan struct{}
}

func (o *openTransactions) begin(ctx context.Context, conn *mockConn) {
	o.byConn.Store(conn, openTransaction{contextEnded: ctx.Done(), ended: make(chan struct{})})
}

func (o *openTransactions) end(conn *mockConn) {
	if tx, found := o.byConn.LoadAndDelete(conn); found {
		close(tx.(openTransaction).ended)
	}
}

// awaitRollbacks waits for the transactions whose contexts have ended.
func (o *openTransactions) awaitRollbacks() {
	for _, tx := range o.byConn.Range {
		tx.(openTransaction).awaitRollback()
	}
}

func (t openTransaction) awaitRollback() {
	select {
	case <-t.contextEnded:
	default:
		return
	}
	select {
	case <-t.ended:
	case <-time.After(rollbackGrace):
	}
}
