package gormtest

import (
	"context"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/sqlbase"
)

// rollbackGuard is a logger that fails the test if a handler succeeds where RollsBack is expected. On MySQL and SQLite
// the mock would miss that: it rejects the completion, and the resulting rollback meets the expectation.
type rollbackGuard struct {
	logger.Interface

	t testing.TB

	// completion is the UPDATE that follows a handler that has succeeded.
	completion string
}

// withRollbackGuard wraps a logger in a rollbackGuard if pluginStore is that of MySQL or SQLite.
func withRollbackGuard(t testing.TB, inner logger.Interface, pluginStore store.Store) logger.Interface {
	t.Helper()
	table, usesSQLBase := pluginStore.(interface{ QuotedTable() string })
	if !usesSQLBase {
		return inner
	}
	return rollbackGuard{Interface: inner, t: t, completion: sqlbase.CompleteStatement(table.QuotedTable(), 1)}
}

// LogMode implements logger.Interface.
func (g rollbackGuard) LogMode(level logger.LogLevel) logger.Interface {
	g.Interface = g.Interface.LogMode(level)
	return g
}

// Trace implements logger.Interface.
func (g rollbackGuard) Trace(ctx context.Context, began time.Time, statement func() (string, int64), err error) {
	g.Interface.Trace(ctx, began, statement, err)
	expectedRollback := err != nil && strings.Contains(err.Error(), "next expectation is: ExpectedRollback")
	if !expectedRollback {
		return
	}
	text, _ := statement()
	if text == g.completion {
		g.t.Errorf("gormtest: the handler succeeded, but the test expects RollsBack")
	}
}
