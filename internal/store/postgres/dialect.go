package postgres

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Dialect implements store.Dialect for PostgreSQL.
type Dialect struct{}

// IsolationQuery implements store.Dialect.
func (Dialect) IsolationQuery() string { return "SHOW transaction_isolation" }

// QuoteIdent implements store.Dialect.
func (Dialect) QuoteIdent(name string) string { return store.QuoteName(name) }

// Syntax implements store.Dialect.
func (Dialect) Syntax() sqltext.Syntax { return sqltext.Standard }

// ErrorAbortsTx implements store.Dialect.
func (Dialect) ErrorAbortsTx() bool { return true }

// TxEnded implements store.Dialect. An error leaves the transaction aborted.
func (Dialect) TxEnded(context.Context, gorm.ConnPool) bool { return false }

// TxControl implements store.Dialect.
func (Dialect) TxControl(query string) (keyword string, found bool) {
	return sqltext.EndsTransaction(query)
}

// SessionIsolationQuery implements store.Dialect.
func (Dialect) SessionIsolationQuery() string { return "SHOW default_transaction_isolation" }

// CurrentRead implements store.Dialect. PostgreSQL cannot read past a snapshot; it rejects the update of a stale row.
func (Dialect) CurrentRead(query string) string { return query }
