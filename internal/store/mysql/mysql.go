// Package mysql has what only MySQL and MariaDB have. What the two say differently stands in comments that one of them
// executes: /*!80000 */ is for MySQL 8, and /*M! */ for MariaDB.
package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"slices"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltx"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
	"github.com/gorm-idempotency/idempotency/internal/txscope/sharedtx"
)

// Dialect is that of MySQL and MariaDB. Its methods are explained at sqlbase.Dialect and store.Dialect.
type Dialect struct{}

func (Dialect) Begin(ctx context.Context, pool gorm.ConnPool, options *sql.TxOptions) (gorm.ConnPool, error) {
	return gormconn.BeginTx(ctx, pool, options)
}

func (d Dialect) Commit(tx gorm.ConnPool) error {
	switch err := d.Recognize(gormconn.Commit(tx)); {
	case err == nil:
		return nil
	case hasNumber(err, deadlock, lockWaitTimeout, refusedByGroup) || d.Meaning(err) == sqlbase.ReadOnly:
		return fmt.Errorf("idempotency: commit: %w", err)
	default:
		return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
	}
}

// An INSERT waits for whoever holds its key, and has no NOWAIT. These statements around it shorten that wait: to
// nothing on MariaDB, to a second on MySQL. They also give the caller's session its last insert id back.
const (
	BeforeClaim = "SET @idempotency_id = LAST_INSERT_ID(), @idempotency_wait = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = 1 /*M! - 1*/"
	AfterClaim  = "SET last_insert_id = @idempotency_id, innodb_lock_wait_timeout = @idempotency_wait, @idempotency_id = NULL, @idempotency_wait = NULL"
)

// Claim shortens the session's lock wait for its INSERT, unless a probe makes that unnecessary.
func (d Dialect) Claim(ctx context.Context, e store.Executor, table string, c sqlbase.Claim) (at time.Time, err error) {
	query, args := d.ClaimStatement(table, c)
	if c.Probe && c.Alone { // The insert follows the probe within microseconds.
		return insert(ctx, e, query, args)
	}
	err = sharedtx.Exclusive(ctx, e.Conn, query, args, func(ctx context.Context, tx gorm.ConnPool) (err error) {
		e.Conn = tx
		at, err = insertWithShortWait(ctx, e, query, args)
		return err
	})
	return at, err
}

// insertWithShortWait restores the session after the INSERT. If it cannot, for example because the transaction's
// context has ended, the connection is discarded.
func insertWithShortWait(ctx context.Context, e store.Executor, query string, args []any) (time.Time, error) {
	keepConnection := sqltx.DiscardOnEnd(e.Conn)
	if _, err := e.Exec(context.WithoutCancel(ctx), BeforeClaim); err != nil {
		return time.Time{}, err
	}
	at, insertErr := insert(ctx, e, query, args)
	if _, err := e.Exec(context.WithoutCancel(ctx), AfterClaim); err != nil {
		return time.Time{}, err
	}
	keepConnection()
	return at, insertErr
}

// insert reads the claim time from the statement's last insert ID, since MySQL's INSERT returns nothing else.
func insert(ctx context.Context, e store.Executor, query string, args []any) (at time.Time, err error) {
	result, rows, err := e.Result(ctx, query, args...)
	if err != nil || rows == 0 {
		return at, err
	}
	micros, err := result.LastInsertId()
	return time.UnixMicro(micros).UTC(), err
}

// ClaimStatement returns the INSERT of Claim and its arguments.
func (d Dialect) ClaimStatement(table string, c sqlbase.Claim) (string, []any) {
	args := []any{c.Source, c.Retention.Microseconds()}
	for _, id := range c.IDs {
		args = append(args, id, c.Digests[id])
	}
	const given = "SELECT CAST(? AS BINARY) AS id, CAST(? AS BINARY) AS digest"
	query := "INSERT INTO " + table + ` (source, event_id, payload_digest, claimed_at, expires_at)
SELECT ?, id, digest, TIMESTAMP'1970-01-01 00:00:00' + INTERVAL LAST_INSERT_ID(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))) MICROSECOND,
  UTC_TIMESTAMP(6) + INTERVAL ? MICROSECOND FROM (` + given + strings.Repeat(" UNION ALL "+given, len(c.IDs)-1) + ") AS given"
	if c.Probe {
		where, keys := sqlbase.Where(c.Source, c.IDs)
		query += " WHERE (SELECT COUNT(*) FROM " + table + " AS k" + sqlbase.ByKey + where + d.Newest("NOWAIT") + ") = 0"
		args = append(args, keys...)
	}
	return query, args
}

func (Dialect) Newest(held string) string {
	return " /*!80000 FOR SHARE*/ /*M! LOCK IN SHARE MODE*/ " + held
}

// sessionIsolation is the session's isolation level, such as READ-COMMITTED.
const sessionIsolation = "/*!80000 @@transaction_isolation*/ /*M! @@tx_isolation*/"

// OnlyCommitted saves the three round trips of a transaction at READ COMMITTED.
func (d Dialect) OnlyCommitted(table string) string {
	return " AND (" + sessionIsolation + " <> 'READ-UNCOMMITTED' OR EXISTS (SELECT 1 FROM " + table + " AS unlocked" +
		" WHERE unlocked.source = " + table + ".source AND unlocked.event_id = " + table + ".event_id" + d.Newest("SKIP LOCKED") + "))"
}

// TableLocked needs a statement because row locks and metadata locks time out with the same error. This one takes a
// writer's metadata lock and no row lock. The versioned comment keeps txpool from counting it as a write.
func (d Dialect) TableLocked(ctx context.Context, e store.Executor, table string) bool {
	_, err := e.Exec(ctx, "SELECT 1 FROM "+table+" WHERE FALSE /*! FOR UPDATE NOWAIT*/")
	return d.Meaning(err) == sqlbase.Locked
}

func (Dialect) Ago(duration time.Duration) string {
	return fmt.Sprintf("UTC_TIMESTAMP(6) - INTERVAL %d MICROSECOND", duration.Microseconds())
}

// DeleteOldest skips locked keys, so that a batch never waits.
func (Dialect) DeleteOldest(table, condition string) string {
	return "DELETE k FROM (SELECT source, event_id FROM " + table + " WHERE " + condition + ` ORDER BY expires_at LIMIT ?
  FOR UPDATE SKIP LOCKED) AS due STRAIGHT_JOIN ` + table + " AS k FORCE INDEX (PRIMARY) ON k.source = due.source AND k.event_id = due.event_id"
}

func (d Dialect) Problems(table store.Table) (query string, args []any) {
	const ours = " WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?"
	wanted := "CASE COLUMN_NAME"
	for _, column := range []string{"source", "event_id", "payload_digest", "response_header", "response_raw"} {
		wanted += " WHEN '" + column + "' THEN '" + d.Types()[column] + "'"
	}
	wanted += " END"
	return `SELECT CAST('the server is too old: want MySQL 8 or MariaDB 10.6' AS BINARY) FROM DUAL WHERE 1 /*!80000 - 1*/ /*M!100600 - 1*/
UNION ALL SELECT 'its connections need the defaults of autocommit and completion_type' FROM DUAL WHERE NOT @@autocommit OR @@completion_type <> 'NO_CHAIN'
UNION ALL SELECT 'character_set_connection is not that of the client, which changes ids: set charset in the DSN instead'
  FROM DUAL WHERE @@character_set_connection <> @@character_set_client
UNION ALL SELECT CAST(CONCAT('its engine is ', COALESCE(ENGINE, 'none'), ': want InnoDB') AS BINARY)
  FROM information_schema.TABLES` + ours + ` AND NOT ENGINE <=> 'InnoDB'
UNION ALL SELECT CONCAT('its column ', CAST(COLUMN_NAME AS BINARY), ' is ', COLUMN_TYPE, ': want ', ` + wanted + `)
  FROM information_schema.COLUMNS` + ours + ` AND CAST(COLUMN_TYPE AS BINARY) <> ` + wanted + `
UNION ALL SELECT 'it needs the primary key (source, event_id), and no other unique index'
  FROM information_schema.STATISTICS` + ours + ` AND NON_UNIQUE = 0
  HAVING COUNT(*) <> 2 OR SUM(INDEX_NAME = 'PRIMARY' AND COLUMN_NAME IN ('source', 'event_id') AND SUB_PART IS NULL) <> 2`,
		slices.Repeat([]any{sql.NullString{String: table.Schema, Valid: table.Schema != ""}, table.Name}, 3)
}

// Types are bytes: text would take evt_A for evt_a, or "a " for "a", and change with a connection's character set.
func (Dialect) Types() map[string]string {
	return map[string]string{
		"source": "varbinary(255)", "event_id": "varbinary(1024)", "payload_digest": "varbinary(1100)",
		"response_status": "smallint", "response_header": "longblob", "response_raw": "longblob",
		"claimed_at": "datetime(6)", "completed_at": "datetime(6)", "expires_at": "datetime(6)",
	}
}

func (Dialect) Harmless(string) bool                  { return false }
func (Dialect) OneWriter() bool                       { return false }
func (Dialect) OneConnection(gorm.Dialector) bool     { return false }
func (Dialect) Syntax() sqltext.Syntax                { return sqltext.MySQL }
func (Dialect) ErrorAbortsTx() bool                   { return false }
func (Dialect) IsTxAborted(error) bool                { return false }
func (Dialect) TxControl(query string) (string, bool) { return sqltext.MayCommit(query) }
func (Dialect) QuoteIdent(name string) string         { return "`" + strings.ReplaceAll(name, "`", "``") + "`" }

func (Dialect) IsolationQuery() string {
	return "SELECT REPLACE(" + sessionIsolation + ", '-', ' ')"
}

// The statements of Ended.
const (
	SetAlive     = "SAVEPOINT idempotency_alive"
	ReleaseAlive = "RELEASE " + SetAlive
)

// TxEnded sets a savepoint: outside of a transaction that is gone at once.
func (Dialect) TxEnded(ctx context.Context, conn gorm.ConnPool) bool {
	_, err := conn.ExecContext(ctx, SetAlive)
	if err == nil {
		_, err = conn.ExecContext(ctx, ReleaseAlive)
	}
	return err != nil
}
