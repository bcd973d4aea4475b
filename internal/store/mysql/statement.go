package mysql

import (
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// In this file, table is a quoted name.

// The clauses of a locking read, which sees the newest committed rows whatever the transaction's snapshot.
const (
	forShare = " /*!80000 FOR SHARE*/ /*M! LOCK IN SHARE MODE*/"

	// ForShareNoWait fails immediately if a row is locked.
	ForShareNoWait = forShare + " NOWAIT"

	// forShareSkipLocked omits the rows that are locked.
	forShareSkipLocked = forShare + " SKIP LOCKED"
)

// ShortenLockWait and RestoreSession surround an INSERT to shorten its wait for the holder of a key: to zero on MariaDB,
// and to one second on MySQL. They also preserve the session's last insert ID, which the INSERT overwrites.
const (
	ShortenLockWait = "SET @idempotency_id = LAST_INSERT_ID(), @idempotency_wait = @@innodb_lock_wait_timeout, " +
		"innodb_lock_wait_timeout = 1 /*M! - 1*/"
	RestoreSession = "SET last_insert_id = @idempotency_id, innodb_lock_wait_timeout = @idempotency_wait, " +
		"@idempotency_id = NULL, @idempotency_wait = NULL"
)

// The parts of InsertStatement.
const (
	// claimTime is the server's current time. An INSERT returns nothing but its last insert ID, so the time passes
	// through LAST_INSERT_ID, in microseconds since 1970.
	claimTime = "TIMESTAMP'1970-01-01 00:00:00' + " +
		"INTERVAL LAST_INSERT_ID(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))) MICROSECOND"

	// expiryTime takes the retention, in microseconds.
	expiryTime = "UTC_TIMESTAMP(6) + INTERVAL ? MICROSECOND"

	// givenKey takes the event ID and the digest of one key.
	givenKey = "SELECT CAST(? AS BINARY) AS id, CAST(? AS BINARY) AS digest"
)

// InsertStatement returns the INSERT that claims count keys. It fails if one of them has a row, and waits if one is
// locked. Its arguments are the source and the retention, followed by the event ID and the digest of each key.
func InsertStatement(table string, count int) string {
	givenKeys := givenKey + strings.Repeat(" UNION ALL "+givenKey, count-1)
	return "INSERT INTO " + table + " (source, event_id, payload_digest, claimed_at, expires_at)\n" +
		"SELECT ?, id, digest, " + claimTime + ",\n  " + expiryTime + " FROM (" + givenKeys + ") AS given"
}

// ProbingInsertStatement is InsertStatement with a locking read of the keys, the probe, as its condition. It inserts
// nothing if one of them has a row, and fails immediately if one is locked. Its additional arguments are those of
// sqlbase.KeyArgs.
func ProbingInsertStatement(table string, count int) string {
	probe := "SELECT COUNT(*) FROM " + table + " AS k" + sqlbase.ForcePrimaryKey + sqlbase.WhereKeys(count) + ForShareNoWait
	return InsertStatement(table, count) + " WHERE (" + probe + ") = 0"
}

// insertStatement is an INSERT with its arguments, and the event IDs that it claims.
type insertStatement struct {
	query    string
	args     []any
	eventIDs []string
}

// plainInsert returns InsertStatement for the given keys.
func (b *beginner) plainInsert(source string, keys []store.BatchKey) insertStatement {
	return insertStatement{
		query:    InsertStatement(b.store.keys.Name, len(keys)),
		args:     b.insertArgs(source, keys),
		eventIDs: sqlbase.EventIDs(keys),
	}
}

// probingInsert returns ProbingInsertStatement for the given keys.
func (b *beginner) probingInsert(source string, keys []store.BatchKey) insertStatement {
	eventIDs := sqlbase.EventIDs(keys)
	return insertStatement{
		query:    ProbingInsertStatement(b.store.keys.Name, len(keys)),
		args:     append(b.insertArgs(source, keys), sqlbase.KeyArgs(source, eventIDs)...),
		eventIDs: eventIDs,
	}
}

func (b *beginner) insertArgs(source string, keys []store.BatchKey) []any {
	args := []any{source, b.params.Retention.Microseconds()}
	for _, key := range keys {
		args = append(args, key.EventID, key.Digest)
	}
	return args
}

// sessionIsolation is the session's isolation level, such as READ-COMMITTED.
const sessionIsolation = "/*!80000 @@transaction_isolation*/ /*M! @@tx_isolation*/"

// OnlyCommitted returns a condition that follows the WHERE clause of a plain read. It hides the uncommitted rows of
// other transactions even at READ UNCOMMITTED, without the three round trips of a transaction at READ COMMITTED.
func OnlyCommitted(table string) string {
	unlocked := "SELECT 1 FROM " + table + " AS unlocked" +
		" WHERE unlocked.source = " + table + ".source AND unlocked.event_id = " + table + ".event_id" + forShareSkipLocked
	return " AND (" + sessionIsolation + " <> 'READ-UNCOMMITTED' OR EXISTS (" + unlocked + "))"
}

// tableLockProbe returns a statement that takes a writer's metadata lock and no row lock. The versioned comment keeps
// package sharedtx from counting it as a write.
func tableLockProbe(table string) string {
	return "SELECT 1 FROM " + table + " WHERE FALSE /*! FOR UPDATE NOWAIT*/"
}
