package postgres

import (
	"crypto/sha256"
	"database/sql"
	"encoding/binary"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"weak"
)

// A key has two advisory locks, by which a duplicate sees at once that a transaction holds the key. Both are taken,
// since a deploy has processes of several versions, and each version looks at its own: those of commit 33564e8 at the
// first one, later ones at the second. The table's oid is in the numbers, since one name means different tables under
// different search paths.

// tryLocks takes a key's locks if they are free.
func tryLocks(table, number, source, eventID string) string {
	return "pg_try_advisory_xact_lock(" + firstLock(table, number) + ")\nAND pg_try_advisory_xact_lock(" + secondLock(table, source, eventID) + ")"
}

// shareLocks takes them if no transaction holds the key. Others can share them.
func shareLocks(table, number, source, eventID string) string {
	return strings.ReplaceAll(tryLocks(table, number, source, eventID), "_xact_lock(", "_xact_lock_shared(")
}

func firstLock(table, number string) string { return number + " # " + table + "::oid::bigint" }

func secondLock(table, source, eventID string) string {
	return `hashtextextended(` + eventID + ` COLLATE "C", hashtextextended(` + source + ` COLLATE "C", ` + table + `::oid::bigint))`
}

// lockNumber is what the first lock's number is made of. The server would take longer to compute it.
func lockNumber(source, eventID string) int64 {
	var buffer [512]byte // It keeps all but unusually long keys on the stack.
	text := buffer[:0]
	for _, part := range []string{source, eventID} {
		text = binary.BigEndian.AppendUint64(text, uint64(len(part)))
		text = append(text, part...)
	}
	sum := sha256.Sum256(text)
	return int64(binary.BigEndian.Uint64(sum[:8])) //nolint:gosec // all 64 bits are meant, the sign included
}

// maxLockedKeys is how many keys one transaction locks. Locks are a resource of the whole server, held until the
// transaction ends: a batch of tens of thousands of joined claims would leave nobody else any.
const maxLockedKeys = 1000

// lockBudget counts the keys that are locked by transactions that other code began, and whose end nobody tells us: it holds
// them weakly.
type lockBudget struct {
	pausedUntil atomic.Int64 // the Unix time until which batches take none, because the server has had no more

	mu        sync.Mutex
	locksByTx map[weak.Pointer[sql.Tx]]int
}

// isExhausted reports whether the transaction has taken its share. Its further claims do without, so that a duplicate of one
// of them blocks inside the server until this transaction ends, bounded by its context.
func (b *lockBudget) isExhausted(conn any) bool {
	tx, ok := conn.(*sql.Tx)
	if !ok {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.locksByTx[weak.Make(tx)] >= maxLockedKeys
}

// add counts keys whose locks stay until the transaction's end. Locks that were taken after a savepoint which is
// rolled back are released with it, and do not count.
func (b *lockBudget) add(conn any, keys int) {
	tx, ok := conn.(*sql.Tx)
	if !ok {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.locksByTx == nil {
		b.locksByTx = make(map[weak.Pointer[sql.Tx]]int)
	}
	w := weak.Make(tx)
	if b.locksByTx[w] == 0 {
		runtime.AddCleanup(tx, b.remove, w)
	}
	b.locksByTx[w] += keys
}

func (b *lockBudget) remove(w weak.Pointer[sql.Tx]) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.locksByTx, w)
}
