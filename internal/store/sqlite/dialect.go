package sqlite

import (
	"context"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Dialect implements store.Dialect for SQLite, with any driver. The methods that classify errors are in errors.go.
type Dialect struct{}

// ErrorAbortsTx implements store.Dialect. Most errors roll back only their statement. An interrupted write, a full disk
// and INSERT OR ROLLBACK end the transaction: see TxEnded.
func (Dialect) ErrorAbortsTx() bool { return false }

// TxProbeStatement is the statement of [Dialect.TxEnded].
const TxProbeStatement = "BEGIN"

// TxEnded implements store.Dialect. It tries to begin a transaction, which fails inside one. If it succeeds, later
// statements run in that new transaction, which is rolled back.
func (Dialect) TxEnded(ctx context.Context, conn gorm.ConnPool) bool {
	_, err := conn.ExecContext(ctx, TxProbeStatement)
	return !containsText(err, "within a transaction")
}

// TxControl implements store.Dialect.
func (Dialect) TxControl(query string) (keyword string, found bool) {
	return sqltext.EndsTransaction(query)
}

// IsolationQuery implements store.Dialect. All transactions are serializable.
func (Dialect) IsolationQuery() string { return "" }

// SessionIsolationQuery implements store.Dialect.
func (Dialect) SessionIsolationQuery() string { return "" }

// CurrentRead implements store.Dialect. A handler holds the write lock, so its snapshot is already current.
func (Dialect) CurrentRead(query string) string { return query }

// Syntax implements store.Dialect.
func (Dialect) Syntax() sqltext.Syntax { return sqltext.Standard }

// QuoteIdent implements store.Dialect.
func (Dialect) QuoteIdent(name string) string { return store.QuoteName(name) }
