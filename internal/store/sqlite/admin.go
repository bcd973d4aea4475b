package sqlite

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// admin implements store.Admin. Its reads use no transaction, because even a read-only BEGIN may wait for the write
// lock.
type admin struct {
	sqlbase.Admin

	table store.Table
}

// Admin implements store.Store.
func (s *Store) Admin(db *gorm.DB) store.Admin {
	shared := sqlbase.Admin{
		DB:            db,
		Store:         s,
		Syntax:        adminSyntax{table: s.table},
		Clock:         timeAgo,
		Keys:          s.keys,
		FailuresTable: sqlbase.QuoteTable(s.table.Failures(), s.QuoteIdent),
	}
	return admin{Admin: shared, table: s.table}
}

// DetectsHolders implements store.Admin. A connection cannot see another connection's uncommitted writes.
func (admin) DetectsHolders() bool { return false }

// Holder implements store.Admin. See DetectsHolders.
func (admin) Holder(context.Context, store.Key) (*store.Holder, error) { return nil, nil }

// SourcesInFlight implements store.Admin. See DetectsHolders.
func (admin) SourcesInFlight(context.Context, string, []string) ([]string, error) { return nil, nil }

// SourcesOf implements store.Admin. It finds only committed keys: see DetectsHolders.
func (a admin) SourcesOf(ctx context.Context, eventID string, known []string) ([]string, error) {
	return sqlbase.ReadBounded(ctx, a.Admin, func(r sqlbase.Reader) ([]string, error) { return r.FindSources(eventID, known) })
}

// SetRetention implements store.Admin.
func (a admin) SetRetention(ctx context.Context, params store.RetentionParams) (store.RetentionResult, error) {
	lock := func(ctx context.Context, e store.Executor, _ []string) error {
		_, err := e.Exec(ctx, WriteLockStatement(a.Keys.Name))
		return err
	}
	expiry := fmt.Sprintf("(%s + %d)", a.Syntax.Micros("claimed_at"), params.Retention.Microseconds())
	return a.UpdateRetention(ctx, params, sqlbase.RetentionUpdate{Expiry: timeOfMicros(expiry), Lock: lock, IsLocked: IsLocked})
}

// timeOfMicros returns an expression that formats microseconds since 1970 as sqlbase.TimeLayout does.
func timeOfMicros(micros string) string {
	return "(datetime(" + micros + " / 1000000, 'unixepoch') || printf('.%06d', " + micros + " % 1000000))"
}

// adminSyntax implements sqlbase.AdminSyntax.
type adminSyntax struct{ table store.Table }

// Bounded changes nothing. The connection's busy_timeout limits lock waits, and the context interrupts a statement.
func (adminSyntax) Bounded(query string) string { return query }

// SourcesQuery skips through the primary key, and reads a few of its pages per source.
func (adminSyntax) SourcesQuery(table string) string {
	return `WITH RECURSIVE "found sources" (source) AS (
  SELECT MIN(source) FROM ` + table + `
  UNION ALL SELECT (SELECT MIN(k.source) FROM ` + table + ` AS k WHERE k.source > found.source)
    FROM "found sources" AS found WHERE found.source IS NOT NULL
)
SELECT source FROM "found sources" WHERE source IS NOT NULL LIMIT ?`
}

// IndexedColumnsQuery omits partial indexes.
func (s adminSyntax) IndexedColumnsQuery() sqlbase.Query {
	schema := sql.NullString{String: s.table.Schema, Valid: s.table.Schema != ""}
	return sqlbase.Query{
		Operation: "list the indexes",
		SQL: `SELECT lower(c.name) FROM pragma_index_list(?, ?) AS i, pragma_index_info(i.name, ?) AS c
WHERE NOT i.partial AND c.seqno = 0 AND c.name IS NOT NULL`,
		Args: []any{s.table.Name, schema, schema},
	}
}

// CreateIndex names the schema before the index, where SQLite expects it.
func (s adminSyntax) CreateIndex(column string) string {
	index := store.Table{Schema: s.table.Schema, Name: s.table.IndexPrefix() + "_" + column}
	return "CREATE INDEX " + index.Quoted() + " ON " + store.QuoteName(s.table.Name) + " (" + column + ")"
}

func (adminSyntax) Concat(expressions ...string) string { return strings.Join(expressions, " || ") }

// ByteLength does not read a blob. Other code may have stored text, whose length would be in characters.
func (adminSyntax) ByteLength(column string) string {
	return "CASE typeof(" + column + ") WHEN 'text' THEN length(CAST(" + column + " AS BLOB)) ELSE length(" + column + ") END"
}

// Micros reads the fraction of a second separately, because SQLite's date functions round it to milliseconds.
func (adminSyntax) Micros(column string) string {
	seconds := "strftime('%s', substr(" + column + ", 1, 19))"
	fraction := "CASE substr(" + column + ", 20, 1) WHEN '.' THEN CAST(substr(" + column + ", 20) AS REAL) ELSE 0 END"
	return "(" + seconds + " * 1000000 + CAST(round(" + fraction + " * 1000000) AS INTEGER))"
}
