package gormconn

import (
	"context"
	"database/sql"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// AttachedPool replaces the connection of a statement that joins a handler. It behaves like the handler's pool. But it stays in a
// chain that the application keeps, so the calls for which GORM has no callback return to the chain's own connection.
type AttachedPool struct {
	*sql.DB

	// Own is the connection that the statement had before.
	Own gorm.ConnPool

	// Handler is the handler that DB belongs to.
	Handler interface {
		// KeepsAttached reports whether a call with ctx still belongs in the handler's transaction.
		KeepsAttached(ctx context.Context) bool
	}
}

// BeginTx implements gorm.TxBeginner.
func (p *AttachedPool) BeginTx(ctx context.Context, opts *sql.TxOptions) (*sql.Tx, error) {
	if p.Handler.KeepsAttached(ctx) {
		return p.DB.BeginTx(ctx, opts)
	}
	beginner, ok := unwrapToPool(p.Own).(gorm.TxBeginner)
	if !ok {
		return nil, store.Unsupported(fmt.Sprintf("a transaction on a chain that another handler has used, with a pool of type %T; "+
			"end the chain with Session before you keep it", p.Own))
	}
	return beginner.BeginTx(ctx, opts)
}

// GetDBConn implements gorm.GetDBConnector, which gorm.DB.DB and gorm.DB.Connection use to find the *sql.DB.
func (p *AttachedPool) GetDBConn() (*sql.DB, error) {
	if p.Handler.KeepsAttached(context.Background()) {
		return p.DB, nil
	}
	return (&gorm.DB{Config: &gorm.Config{ConnPool: p.Own}}).DB()
}
