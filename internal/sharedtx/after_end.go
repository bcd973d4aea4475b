package sharedtx

import (
	"context"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// AfterEnd calls fn once the application has committed or rolled back a transaction that it began.
func (t *Transaction) AfterEnd(fn func()) error {
	ctx, cancel := context.WithTimeout(context.Background(), internalTimeout)
	defer cancel()
	if err := t.lock(ctx); err != nil { // Calls to sqltx must not be concurrent.
		return err
	}
	defer t.unlock()
	if !sqltx.AfterEnd(t.Conn, fn) {
		return store.Unsupported(fmt.Sprintf("the transaction has already ended, or its type %T cannot be monitored", t.Conn))
	}
	return nil
}
