package sqlite

import "strings"

// In this file, table is a quoted name.

// InsertStatement returns the INSERT that claims count keys. It inserts none if one of them has a row. Its arguments
// are the source, event ID, digest, claim time and expiry time of each key.
func InsertStatement(table string, count int) string {
	const values = "(?, ?, ?, ?, NULL, ?)"
	return "INSERT OR ABORT INTO " + table + " (source, event_id, payload_digest, claimed_at, completed_at, expires_at) VALUES " +
		values + strings.Repeat(", "+values, count-1)
}

// WriteLockStatement returns a statement that takes the write lock and changes nothing.
func WriteLockStatement(table string) string { return "DELETE FROM " + table + " WHERE FALSE" }

// RollbackStatement ends a transaction that a failed commit has left open: see writeTx.commitAndRelease.
const RollbackStatement = "ROLLBACK"
