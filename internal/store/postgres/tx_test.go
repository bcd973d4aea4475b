package postgres

import (
	"context"
	"database/sql"
	"errors"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// broken is a pool, and its transaction, on which every statement fails.
type broken struct{ gorm.ConnPool }

func (b *broken) BeginTx(context.Context, *sql.TxOptions) (gorm.ConnPool, error) { return b, nil }
func (*broken) Commit() error                                                    { return nil }
func (*broken) Rollback() error                                                  { return nil }

func (*broken) QueryContext(context.Context, string, ...any) (*sql.Rows, error) {
	return nil, errors.New("broken")
}

// The context that limits a transaction ends with the transaction, and not when the limit is reached.
func TestLimitEndsWithTheTransaction(t *testing.T) {
	t.Parallel()
	tx := New(store.Table{Name: store.DefaultTable}).Standalone(store.StandaloneParams{
		ClaimParams: store.ClaimParams{Logger: logger.Discard, Conn: &broken{}},
		Timeout:     time.Hour,
		Pipelined:   true,
	}).(*pipelinedTx)
	if _, err := tx.Begin(t.Context(), time.Time{}); err != nil {
		t.Fatal(err)
	}
	if _, err := tx.Find(store.Key{Source: "s", EventID: "e"}); err == nil {
		t.Error("a lookup on a broken connection succeeded")
	}
	if err := tx.Rollback(); err != nil || tx.ctx.Err() == nil {
		t.Errorf("the context has not ended: %v", err)
	}
}
