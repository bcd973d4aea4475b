package postgres

import (
	"crypto/sha256"
	"encoding/binary"
	"strings"
)

// Advisory locks let a duplicate detect immediately that a transaction holds its key. Their numbers include the table's
// OID, because one name can refer to different tables under different search paths.
//
// A key has two locks, because several versions run side by side during a deployment, and each checks only its own:
// commit 33564e8 uses the first, and later versions the second. A single claim takes both. A batch takes only the second,
// so a batch and a process of that commit wait for each other in the server.
//
// A transaction that may take no more locks (see locks_budget.go) takes the table's overflow lock instead, which
// signals that some keys are held without a lock. Every claim then has to be guarded (see tx_guarded.go).
//
// An ordinary claim locks its key and then tests the overflow lock. A claim without locks takes the overflow lock and
// then tests its key's. Whichever comes second therefore sees the other.

// The first of the two 32-bit numbers of the locks that are not a key's. They are arbitrary.
const (
	// The overflow lock is shared, and a test takes it exclusively for an instant. It has two copies, so that a test
	// does not mistake a concurrent test for a holder.
	overflowLockClass     = "1768187241"
	overflowLockCopyClass = "1768187242"

	tokenLockClass  = "1768187243"
	noticeLockClass = "1768187244"
)

// locksPerClaim is how many locks a single claim takes.
const locksPerClaim = 2

// tryLocks returns an expression that takes a key's locks if they are free.
func tryLocks(table, number, source, eventID string) string {
	return "pg_try_advisory_xact_lock(" + firstLock(table, number) + ")\nAND pg_try_advisory_xact_lock(" + secondLock(table, source, eventID) + ")"
}

// tryBatchLock is like tryLocks, but takes only the lock that a batch uses.
func tryBatchLock(table, source, eventID string) string {
	return "pg_try_advisory_xact_lock(" + secondLock(table, source, eventID) + ")"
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

// takeOverflowLock returns an expression that takes a table's overflow lock, and is true. It waits only for tests.
func takeOverflowLock(table string) string {
	take := func(class string) string {
		return "pg_advisory_xact_lock_shared(" + class + ", " + table + "::oid::int) IS NOT NULL"
	}
	return take(overflowLockClass) + "\nAND " + take(overflowLockCopyClass)
}

// hasNoOverflow returns an expression that tests whether all keys that other transactions hold in a table are locked.
func hasNoOverflow(table string) string {
	isFree := func(class string) string { return testLock("", class+", "+table+"::oid::int") }
	return "(" + isFree(overflowLockClass) + "\nOR " + isFree(overflowLockCopyClass) + ")"
}

// isKeyUnlocked returns an expression that tests whether no other transaction has locked a key.
func isKeyUnlocked(table, source, eventID string) string {
	return testLock("_shared", secondLock(table, source, eventID))
}

// testLock returns an expression that tests whether a lock is available in a mode, without keeping it. Only a session's
// lock can be released early. It does not outlive the expression, so it is safe with PgBouncer.
func testLock(modeSuffix, number string) string {
	return inOrder("pg_try_advisory_lock"+modeSuffix+"("+number+")", "pg_advisory_unlock"+modeSuffix+"("+number+")")
}

// inOrder is AND for conditions with side effects, which the planner must not reorder.
func inOrder(first, second string) string {
	return "CASE WHEN " + first + "\nTHEN " + second + " ELSE false END"
}
