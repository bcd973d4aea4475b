package mysql

import (
	"context"
	"database/sql"
	"fmt"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// admin implements store.Admin.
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

// SetRetention implements store.Admin. It never waits for a lock while it holds others, so it cannot cause a deadlock
// that might roll back a delivery.
func (a admin) SetRetention(ctx context.Context, params store.RetentionParams) (store.RetentionResult, error) {
	lock := func(ctx context.Context, e store.Executor, eventIDs []string) error {
		ignoreRow := func(*sql.Rows) error { return nil }
		return e.Query(ctx, ignoreRow, lockKeysStatement(a.Keys.Name, len(eventIDs)), sqlbase.KeyArgs(params.Source, eventIDs)...)
	}
	return a.UpdateRetention(ctx, params, sqlbase.RetentionUpdate{
		Expiry:   fmt.Sprintf("claimed_at + INTERVAL %d MICROSECOND", params.Retention.Microseconds()),
		Lock:     lock,
		IsLocked: isLocked,
	})
}

// lockKeysStatement returns a statement that locks count keys, or fails immediately. Its arguments are those of
// sqlbase.KeyArgs. It uses a join, because with an IN list the server may scan the whole source and hit an in-flight
// key.
func lockKeysStatement(table string, count int) string {
	given := "SELECT CAST(? AS BINARY) AS id" + strings.Repeat(" UNION ALL SELECT CAST(? AS BINARY)", count-1)
	return "SELECT COUNT(*) FROM (SELECT CAST(? AS BINARY) AS name) AS s STRAIGHT_JOIN (" + given + ") AS given STRAIGHT_JOIN " +
		table + " AS k" + sqlbase.ForcePrimaryKey + " ON k.source = s.name AND k.event_id = given.id FOR UPDATE NOWAIT"
}

// adminSyntax implements sqlbase.AdminSyntax.
type adminSyntax struct{ table store.Table }

// Bounded sets limits that apply only to the statement. The default wait for a metadata lock is a day or more.
func (adminSyntax) Bounded(query string) string {
	const (
		mariaDBLimits = "/*M! SET STATEMENT max_statement_time = 5, lock_wait_timeout = 1 FOR*/ "
		mysqlLimits   = " /*+ MAX_EXECUTION_TIME(5000) SET_VAR(lock_wait_timeout = 1) */"
	)
	return mariaDBLimits + "SELECT" + mysqlLimits + strings.TrimPrefix(query, "SELECT")
}

// SourcesQuery relies on a loose index scan, which skips from one source to the next.
func (adminSyntax) SourcesQuery(table string) string {
	return "SELECT source FROM " + table + sqlbase.ForcePrimaryKey + " GROUP BY source ORDER BY source LIMIT ?"
}

// IndexedColumnsQuery omits invisible and ignored indexes.
func (s adminSyntax) IndexedColumnsQuery() sqlbase.Query {
	return sqlbase.Query{
		Operation: "list the indexes",
		SQL: `SELECT LOWER(COLUMN_NAME) FROM information_schema.STATISTICS WHERE TABLE_SCHEMA = COALESCE(?, DATABASE()) AND TABLE_NAME = ?
  AND SEQ_IN_INDEX = 1 AND COLUMN_NAME IS NOT NULL /*!80000 AND IS_VISIBLE = 'YES'*/ /*M! AND IGNORED = 'NO'*/`,
		Args: []any{sql.NullString{String: s.table.Schema, Valid: s.table.Schema != ""}, s.table.Name},
	}
}

func (s adminSyntax) CreateIndex(column string) string {
	quote := Dialect{}.QuoteIdent
	return "CREATE INDEX " + quote(s.table.IndexPrefix()+"_"+column) + " ON " + sqlbase.QuoteTable(s.table, quote) + " (" + column + ")"
}

func (adminSyntax) Concat(expressions ...string) string {
	return "CONCAT(" + strings.Join(expressions, ", ") + ")"
}

func (adminSyntax) ByteLength(column string) string { return "LENGTH(" + column + ")" }

func (adminSyntax) Micros(column string) string {
	return "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', " + column + ")"
}
