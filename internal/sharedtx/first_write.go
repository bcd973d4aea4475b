package sharedtx

import (
	"context"
	"database/sql"
	"sync"
	"sync/atomic"
)

// firstWrite orders a transaction's first write after the reads that must not see it.
type firstWrite struct {
	// order is locked by each of those reads for reading, and by the first write for writing.
	order     sync.RWMutex
	announced atomic.Bool
	// hasReads reports that there has been such a read.
	hasReads atomic.Bool
}

// MayHaveWritten reports whether a read in the transaction can have another result than one on the pool. The application may
// have written in its own transaction, or changed the settings of its own connection.
func (t *Transaction) MayHaveWritten() bool {
	return t.firstWrite.announced.Load() || t.root.Owner == nil || t.OnCallersConn
}

// announceWrite must be called before each write, without the connection lock.
func (t *Transaction) announceWrite() {
	if t.firstWrite.announced.Load() {
		return
	}
	t.firstWrite.order.Lock()
	defer t.firstWrite.order.Unlock()
	t.firstWrite.announced.Store(true)
}

// AcquireBeforeWrites is [Subtx.Acquire] for a read that must precede all writes, which wait until it calls release. It also
// returns nil if the transaction may have written.
func (s *Subtx) AcquireBeforeWrites() (pool *sql.DB, release func()) {
	order := &s.t.firstWrite.order
	order.RLock()
	if !s.t.MayHaveWritten() {
		pool = s.Acquire()
	}
	if pool == nil {
		order.RUnlock()
		return nil, nil
	}
	s.t.firstWrite.hasReads.Store(true)
	return pool, func() {
		s.Release()
		order.RUnlock()
	}
}

// FinishEarlyReads must be called before a handler is rolled back. The reads of [Subtx.AcquireBeforeWrites] may belong to other
// work, which the rollback must not cancel. It therefore follows them as a write does, and buffers their remaining rows.
func (t *Transaction) FinishEarlyReads() {
	if t.MayHaveWritten() { // The first write has done that.
		return
	}
	t.announceWrite()
	if t.firstWrite.hasReads.Load() && t.lock(context.Background()) == nil {
		t.unlock()
	}
}
