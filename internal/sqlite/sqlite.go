// Package sqlite has what only SQLite has. It has one writer at a time, whatever the key, and never says who that is.
package sqlite

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/portable"
	"github.com/gorm-idempotency/idempotency/internal/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Dialect is SQLite's, by whatever driver. Their errors have the same texts.
type Dialect struct{}

const now = "strftime('%Y-%m-%d %H:%M:%f', 'now')"

// Begin implements portable.Dialect. A transaction that begins with a read may not write once another connection has
// written. IMMEDIATE waits for that, as long as the application's busy_timeout says.
func (Dialect) Begin(options sql.TxOptions) ([]string, error) {
	switch {
	case options.Isolation != sql.LevelDefault && options.Isolation != sql.LevelSerializable:
		return nil, store.Unsupported(fmt.Sprintf("isolation level %v on SQLite, where all transactions are serializable", options.Isolation))
	case options.ReadOnly:
		return []string{"BEGIN"}, nil
	}
	return []string{"BEGIN IMMEDIATE"}, nil
}

// Claim implements portable.Dialect.
func (Dialect) Claim(table string, c portable.Claim) (query string, args []any) {
	at, end := c.At.Format(portable.Layout), c.At.Add(c.Retention).Format(portable.Layout)
	for i, id := range c.IDs {
		args = append(args, c.Source, id, c.Digest(i), at, end)
	}
	return "INSERT INTO " + table + " (source, event_id, payload_digest, claimed_at, expires_at) VALUES (?, ?, ?, ?, ?)" +
		strings.Repeat(", (?, ?, ?, ?, ?)", len(c.IDs)-1) + " ON CONFLICT (source, event_id) DO NOTHING", args
}

// ClaimedAt implements portable.Dialect. SQLite runs in this process, and has its clock.
func (Dialect) ClaimedAt(c portable.Claim, _ sql.Result) (time.Time, error) {
	return c.At.Truncate(time.Microsecond), nil
}

// Expired implements portable.Dialect.
func (Dialect) Expired(table string) string {
	return "DELETE FROM " + table + " WHERE rowid IN (SELECT rowid FROM " + table + " WHERE expires_at <= " + now + " ORDER BY expires_at LIMIT ?)"
}

// Schema implements portable.Dialect.
func (Dialect) Schema(table store.Table) (query string, args []any) {
	return `SELECT 'its primary key is (' || coalesce(columns, '') || '): want (source BINARY, event_id BINARY)' FROM (
  SELECT group_concat(x.name || ' ' || x.coll, ', ') AS columns FROM pragma_index_list(?) l JOIN pragma_index_xinfo(l.name) x
  WHERE l.origin = 'pk' AND x.key = 1) WHERE columns IS NOT 'source BINARY, event_id BINARY'`, []any{table.Name}
}

// Held implements portable.Dialect.
func (Dialect) Held(err error) bool { return says(err, "is locked") }

// Taken implements portable.Dialect: ON CONFLICT says it without an error.
func (Dialect) Taken(error) bool { return false }

// Undone implements portable.Dialect. Where ROLLBACK succeeds, COMMIT has left the transaction open.
func (Dialect) Undone(_, rollback error) bool { return rollback == nil }

// Missing implements portable.Dialect.
func (Dialect) Missing(err error) bool {
	return says(err, "no such table", "no such column", "has no column named", "does not match any PRIMARY KEY")
}

// Newest implements portable.Dialect: no other connection writes.
func (Dialect) Newest() string { return "" }

// OneWriter implements portable.Dialect.
func (Dialect) OneWriter() bool { return true }

// Reason implements portable.Dialect.
func (Dialect) Reason(err error) string {
	for _, known := range []string{
		"UNIQUE constraint failed", "NOT NULL constraint failed", "FOREIGN KEY constraint failed", "CHECK constraint failed", "no such table", "is locked",
	} {
		if says(err, known) {
			return known
		}
	}
	return ""
}

// Types implements portable.Dialect.
func (Dialect) Types() map[string]string {
	return map[string]string{
		"source": "text", "event_id": "text", "payload_digest": "blob", "response_status": "integer", "response_header": "blob",
		"response_raw": "blob", "claimed_at": "datetime", "completed_at": "datetime", "expires_at": "datetime",
	}
}

// Refused implements txpool.Server. There is no connection that could break.
func (Dialect) Refused(err error) bool {
	return err != nil && !errors.Is(err, context.Canceled) && !errors.Is(err, context.DeadlineExceeded) && !says(err, "interrupted")
}

// Aborted implements txpool.Server.
func (Dialect) Aborted(error) bool { return false }

// Aborts implements txpool.Server.
func (Dialect) Aborts() bool { return false }

// Ended implements txpool.Server, by beginning a transaction. Where that works, there was none any more: a write that
// was interrupted ends it, a full disk, and INSERT OR ROLLBACK. What follows is in a transaction again then, which is
// rolled back.
func (Dialect) Ended(ctx context.Context, conn gorm.ConnPool, _ error) bool {
	_, err := conn.ExecContext(context.WithoutCancel(ctx), "BEGIN")
	return !says(err, "within a transaction")
}

// Ends implements txpool.Server.
func (Dialect) Ends(query string) (keyword string, ok bool) { return sqltext.EndsTransaction(query) }

// Passing implements txpool.Server.
func (Dialect) Passing(err error) bool {
	return says(err, "database is locked", "database table is locked")
}

// Isolation implements txpool.Server.
func (Dialect) Isolation() string { return "" }

// Quote implements txpool.Server.
func (Dialect) Quote(name string) string { return store.QuoteName(name) }

func says(err error, parts ...string) bool {
	if err == nil {
		return false
	}
	text := err.Error()
	for _, part := range parts {
		if strings.Contains(text, part) {
			return true
		}
	}
	return false
}
