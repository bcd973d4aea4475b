package mysql

import (
	"context"
	"strings"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/sqltext"
)

// Dialect implements store.Dialect for MySQL and MariaDB. The methods that classify errors are in errors.go.
type Dialect struct{}

// ErrorAbortsTx implements store.Dialect. Most errors roll back only their statement. A few, such as a deadlock, end
// the transaction: see TxEnded.
func (Dialect) ErrorAbortsTx() bool { return false }

// The statements of [Dialect.TxEnded].
const (
	SetProbeSavepoint     = "SAVEPOINT idempotency_alive"
	ReleaseProbeSavepoint = "RELEASE " + SetProbeSavepoint
)

// TxEnded implements store.Dialect. Outside a transaction a savepoint disappears immediately, so releasing it fails.
func (Dialect) TxEnded(ctx context.Context, conn gorm.ConnPool) bool {
	if _, err := conn.ExecContext(ctx, SetProbeSavepoint); err != nil {
		return true
	}
	_, err := conn.ExecContext(ctx, ReleaseProbeSavepoint)
	return err != nil
}

// TxControl implements store.Dialect. It includes the statements that commit implicitly.
func (Dialect) TxControl(query string) (keyword string, found bool) { return sqltext.MayCommit(query) }

// IsolationQuery implements store.Dialect.
func (Dialect) IsolationQuery() string { return "SELECT REPLACE(" + sessionIsolation + ", '-', ' ')" }

// SessionIsolationQuery implements store.Dialect.
func (d Dialect) SessionIsolationQuery() string { return d.IsolationQuery() }

// CurrentRead implements store.Dialect.
func (Dialect) CurrentRead(query string) string { return sqltext.WithShareLock(query) }

// Syntax implements store.Dialect.
func (Dialect) Syntax() sqltext.Syntax { return sqltext.MySQL }

// QuoteIdent implements store.Dialect.
func (Dialect) QuoteIdent(name string) string { return "`" + strings.ReplaceAll(name, "`", "``") + "`" }
