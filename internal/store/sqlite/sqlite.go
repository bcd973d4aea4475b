// Package sqlite has what only SQLite has. It has one writer at a time, whatever the key, and never says who that is.
package sqlite

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// Dialect is SQLite's, with any driver. Its methods are explained at sqlbase.Dialect and store.Dialect.
type Dialect struct{}

// The statements of Commit and Ended.
const (
	CommitStatement = "COMMIT; BEGIN"
	AliveStatement  = "BEGIN"
)

// ClaimStatement returns the INSERT that claims a number of keys.
func ClaimStatement(table string, keys int) string {
	return "INSERT OR ABORT INTO " + table + " (source, event_id, payload_digest, claimed_at, expires_at) VALUES (?, ?, ?, ?, ?)" +
		strings.Repeat(", (?, ?, ?, ?, ?)", keys-1)
}

// Begin takes any isolation level, since all transactions are serializable. It rolls back by itself when ctx ends:
// database/sql would close the connection too, and a database in memory with it.
func (d Dialect) Begin(ctx context.Context, pool gorm.ConnPool, options *sql.TxOptions) (_ gorm.ConnPool, err error) {
	if options.ReadOnly {
		return &autocommit{gormconn.Unwrap(pool)}, nil
	}
	t := &transaction{}
	if db, ok := gormconn.Unwrap(pool).(*sql.DB); ok {
		if t.conn, err = db.Conn(ctx); err != nil {
			return nil, fmt.Errorf("idempotency: begin: %w", err)
		}
		pool = t.conn
	}
	tx, err := gormconn.BeginTx(context.WithoutCancel(ctx), pool, &sql.TxOptions{})
	if err != nil {
		t.giveBack()
		return nil, d.Recognize(err)
	}
	t.begun = gormconn.Unwrap(tx).(begun)
	context.AfterFunc(ctx, func() { _ = t.Rollback() })
	return t, nil
}

// autocommit stands in for a read-only transaction. mattn/go-sqlite3 ignores ReadOnly, so with _txlock=immediate a real
// one would wait for the write lock.
type autocommit struct{ statements }

// statements has its own name so that gormconn.Unwrap does not remove autocommit.
type statements interface{ gorm.ConnPool }

func (*autocommit) Commit() error   { return nil }
func (*autocommit) Rollback() error { return nil }

type begun interface {
	gorm.ConnPool
	gorm.TxCommitter
}

// transaction gives its connection back at its end, which always is a rollback: see Commit.
type transaction struct {
	begun

	conn *sql.Conn // nil: it is the caller's
}

func (t *transaction) Rollback() error {
	defer t.giveBack()
	return t.begun.Rollback()
}

// endCommitted ends the empty transaction that follows CommitStatement. An application's own transaction type may have
// hooks, so it must see a Commit.
func (t *transaction) endCommitted() error {
	defer func() { _ = t.Rollback() }()
	if _, plain := t.begun.(*sql.Tx); plain {
		return nil
	}
	if err := t.Commit(); err != nil {
		return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
	}
	return nil
}

func (t *transaction) giveBack() {
	if t.conn != nil {
		_ = t.conn.Close()
	}
}

// Commit sends COMMIT itself. One that fails may leave the transaction open, and database/sql would give the connection
// to the next user so. The rollback ends that transaction, or the empty one behind it.
func (d Dialect) Commit(tx gorm.ConnPool) error {
	_, err := tx.ExecContext(context.Background(), CommitStatement)
	if own, ok := tx.(*transaction); ok && err == nil {
		return own.endCommitted()
	}
	switch open := gormconn.Rollback(tx) == nil; {
	case err == nil:
		return nil
	case open:
		return fmt.Errorf("idempotency: commit: %w", d.Recognize(err))
	}
	return fmt.Errorf("%w: %w", store.ErrOutcomeUnknown, err)
}

// Claim goes by the clock of this process, in which SQLite runs. As a transaction's first statement it waits for the
// other writer, as long as the application's busy_timeout says.
func (Dialect) Claim(ctx context.Context, e store.Executor, table string, c sqlbase.Claim) (time.Time, error) {
	now := time.Now().UTC().Truncate(time.Microsecond)
	at, end := now.Format(sqlbase.Layout), now.Add(c.Retention).Format(sqlbase.Layout)
	var args []any
	for _, id := range c.IDs {
		args = append(args, c.Source, id, c.Digests[id], at, end)
	}
	_, err := e.Exec(ctx, ClaimStatement(table, len(c.IDs)), args...)
	if err != nil {
		return time.Time{}, err
	}
	return now, nil
}

func (Dialect) Ago(duration time.Duration) string {
	return fmt.Sprintf("strftime('%%Y-%%m-%%d %%H:%%M:%%f', 'now', '-%.3f seconds')", duration.Seconds())
}

func (Dialect) DeleteOldest(table, condition string) string {
	return "DELETE FROM " + table + " WHERE (source, event_id) IN (SELECT source, event_id FROM " + table +
		" WHERE " + condition + " ORDER BY expires_at LIMIT ?)"
}

// Problems insists on text: a column of another type may take "007" for "7".
func (Dialect) Problems(table store.Table) (query string, args []any) {
	return `SELECT 'it needs the primary key (source, event_id), of type TEXT without a collation, and no other unique index' FROM (
  SELECT group_concat(upper(x.name || ' ' || c.type || ' ' || x.coll)) AS found
  FROM pragma_index_list(?) l, pragma_index_xinfo(l.name) x JOIN pragma_table_info(?) c ON c.name = x.name WHERE l."unique" AND x.key
) WHERE found IS NOT 'SOURCE TEXT BINARY,EVENT_ID TEXT BINARY'
UNION ALL SELECT 'with journal_mode OFF nothing can be rolled back: use WAL' FROM pragma_journal_mode WHERE journal_mode = 'off'
UNION ALL SELECT '` + memoryJournal + `' || file FROM pragma_journal_mode, pragma_database_list
  WHERE journal_mode = 'memory' AND name = 'main' AND file <> ''`, []any{table.Name, table.Name}
}

// memoryJournal is a problem that is followed by the name of the database file.
const memoryJournal = "with journal_mode MEMORY a crash can corrupt the database: use WAL for "

// Harmless accepts a MEMORY journal if there is no such file. An in-memory VFS, such as ncruces's memdb, reports a name.
func (Dialect) Harmless(problem string) bool {
	file, found := strings.CutPrefix(problem, memoryJournal)
	if !found {
		return false
	}
	_, err := os.Stat(file)
	return errors.Is(err, os.ErrNotExist)
}

func (Dialect) Types() map[string]string {
	return map[string]string{
		"source": "text", "event_id": "text", "payload_digest": "blob", "response_status": "integer", "response_header": "blob",
		"response_raw": "blob", "claimed_at": "datetime", "completed_at": "datetime", "expires_at": "datetime",
	}
}

// OneConnection reads the field DSN, which the dialectors of all drivers have.
func (Dialect) OneConnection(dialector gorm.Dialector) bool {
	settings := reflect.Indirect(reflect.ValueOf(dialector))
	if settings.Kind() != reflect.Struct {
		return false
	}
	dsn := settings.FieldByName("DSN").String()
	if conn := settings.FieldByName("Conn"); dsn == "" { // a temporary database, unless the application has opened the pool
		return conn.IsValid() && conn.IsZero()
	}
	return (strings.Contains(dsn, ":memory:") || strings.Contains(dsn, "mode=memory")) &&
		(!strings.HasPrefix(dsn, "file:") || !strings.Contains(dsn, "cache=shared"))
}

func (Dialect) TableLocked(context.Context, store.Executor, string) bool { return true }

func (Dialect) OnlyCommitted(string) string           { return "" }
func (Dialect) OneWriter() bool                       { return true }
func (Dialect) Newest(string) string                  { return "" }
func (Dialect) IsolationQuery() string                { return "" }
func (Dialect) Syntax() sqltext.Syntax                { return sqltext.Standard }
func (Dialect) ErrorAbortsTx() bool                   { return false }
func (Dialect) IsTxAborted(error) bool                { return false }
func (Dialect) TxControl(query string) (string, bool) { return sqltext.EndsTransaction(query) }
func (Dialect) QuoteIdent(name string) string         { return store.QuoteName(name) }

// TxEnded begins a transaction. Where that works, there was none any more: a write that was interrupted ends it, a full
// disk, and INSERT OR ROLLBACK. What follows is in a transaction again then, which is rolled back.
func (Dialect) TxEnded(ctx context.Context, conn gorm.ConnPool) bool {
	_, err := conn.ExecContext(ctx, AliveStatement)
	return !says(err, "within a transaction")
}
