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
		Syntax:        adminSyntax{},
		Clock:         timeAgo,
		Keys:          s.keys,
		FailuresTable: sqlbase.QuoteTable(s.table.Failures(), s.QuoteIdent),
	}
	return admin{Admin: shared, table: s.table}
}

// SetRetention implements store.Admin. It never waits for a lock while it holds others, so it cannot cause a deadlock, of
// which a delivery might be the victim.
func (a admin) SetRetention(ctx context.Context, params store.RetentionParams) (store.RetentionResult, error) {
	lock := func(ctx context.Context, e store.Executor, where string, args []any) error {
		query := "SELECT COUNT(*) FROM " + a.Keys.Name + sqlbase.ForcePrimaryKey + where + " FOR UPDATE NOWAIT"
		return e.Query(ctx, func(*sql.Rows) error { return nil }, query, args...)
	}
	return a.UpdateRetention(ctx, params, sqlbase.RetentionUpdate{
		Expiry:   fmt.Sprintf("claimed_at + INTERVAL %d MICROSECOND", params.Retention.Microseconds()),
		Lock:     lock,
		IsLocked: isLocked,
	})
}

// adminSyntax implements sqlbase.AdminSyntax.
type adminSyntax struct{}

// Bounded sets limits that end with the statement. The default wait for a metadata lock is a day or more.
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

func (adminSyntax) ByteLength(column string) string { return "LENGTH(" + column + ")" }

func (adminSyntax) Micros(column string) string {
	return "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', " + column + ")"
}
