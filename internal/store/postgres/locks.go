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

// A key has two advisory locks, which let a duplicate detect immediately that a transaction holds the key. A claim
// takes both because several versions run side by side during a deployment, and each checks only its own: commit
// 33564e8 uses the first, and later versions the second. The lock numbers include the table's OID, because one name can
// refer to different tables under different search paths.

// tryLocks returns an expression that takes a key's locks if they are free.
func tryLocks(table, number, source, eventID string) string {
	return "pg_try_advisory_xact_lock(" + firstLock(table, number) + ")\nAND pg_try_advisory_xact_lock(" + secondLock(table, source, eventID) + ")"
}

// shareLocks is like tryLocks, but takes shared locks, which conflict only with a transaction that holds the key.
func shareLocks(table, number, source, eventID string) string {
	return strings.ReplaceAll(tryLocks(table, number, source, eventID), "_xact_lock(", "_xact_lock_shared(")
}

func firstLock(table, number string) string { return number + " # " + table + "::oid::bigint" }

func secondLock(table, source, eventID string) string {
	return `hashtextextended(` + eventID + ` COLLATE "C", hashtextextended(` + source + ` COLLATE "C", ` + table + `::oid::bigint))`
}

// lockNumber returns the key's part of the first lock's number. Computing it on the server would be slower.
func lockNumber(source, eventID string) int64 {
	var buffer [512]byte // It keeps all but unusually long keys on the stack.
	text := buffer[:0]
	for _, part := range []string{source, eventID} {
		text = binary.BigEndian.AppendUint64(text, uint64(len(part)))
		text = append(text, part...)
	}
	sum := sha256.Sum256(text)
	return int64(binary.BigEndian.Uint64(sum[:8])) //nolint:gosec // All 64 bits are used, including the sign.
}

// maxLockedKeys is how many keys one transaction locks. Locks are a server-wide resource and are held until the
// transaction ends, so tens of thousands of joined claims would leave none for other sessions.
const maxLockedKeys = 1000

// lockBudget counts the keys locked by transactions that other code began. The library is not notified when those end,
// so it holds them with weak pointers.
type lockBudget struct {
	// pausedUntil is the Unix time until which batches take no locks, because the server ran out of them.
	pausedUntil atomic.Int64

	mu        sync.Mutex
	locksByTx map[weak.Pointer[sql.Tx]]int
}

// isExhausted reports whether a transaction has locked maxLockedKeys keys. Its further claims take no locks, so a
// duplicate of one of them blocks in the server until the transaction ends or the duplicate's context does.
func (b *lockBudget) isExhausted(conn any) bool {
	tx, ok := conn.(*sql.Tx)
	if !ok {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.locksByTx[weak.Make(tx)] >= maxLockedKeys
}

// add counts keys that stay locked until the transaction ends. Rolling back to a savepoint releases the locks taken
// after it, so those keys must not be added.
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
