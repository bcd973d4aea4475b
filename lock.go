package idempotency

import (
	"context"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// Lock replaces mu.Lock and mu.Unlock in code that a handler may call:
//
//	defer idempotency.Lock(ctx, &mu)()
//
// A handler's writes commit after the handler returns. If the mutex is unlocked before that, the next goroutine to lock
// it reads stale rows. Inside a handler, Lock therefore keeps mu locked until unlock has been called and the
// transaction has ended. For a call inside an existing transaction, that is when the caller commits or rolls back.
// Outside a handler, Lock is a plain lock.
//
// Lock is reentrant within a delivery, and in the handlers that a goroutine runs while it holds a write lock from Lock.
// Goroutines of one handler still exclude each other. Use Lock wherever a handler locks mu: a plain mu.Lock would
// deadlock with its own delivery. Call unlock on the goroutine that called Lock.
//
// On the handler's own goroutine, ctx can be any context. On other goroutines, ctx identifies the handler as it does for a
// statement. Cancelling ctx does not end the wait. mu must be comparable, as a pointer is. For a read lock, pass the
// RLocker of a sync.RWMutex; a delivery holds it exclusively.
//
// On SQLite and with small pools, lock order matters, and above READ COMMITTED the transaction's snapshot does too: see
// docs/existing-apps.md#locks.
func Lock(ctx context.Context, mu sync.Locker) (unlock func()) {
	return txscope.Lock(ctx, mu)
}
