package txscope

import (
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/sqlconn/weakmap"
)

// lostTransactions has the transient error after which the library has rolled back a caller's *sql.Tx. database/sql then returns
// only sql.ErrTxDone, as it does after the caller's own Commit. Other types of transaction are left out, because they may be reused.
var lostTransactions weakmap.Map[error]

// WithLoss adds that error to the error of a later statement on db.
func WithLoss(db *gorm.DB, err error) error {
	if loss := lossOf(gormconn.ConnOf(db)); loss != nil && errors.Is(err, sql.ErrTxDone) {
		return fmt.Errorf("%w: %w", loss, err)
	}
	return err
}

// recordLoss is called when the library has rolled back a caller's transaction.
func (t *transaction) recordLoss(cause error) {
	if tx, ok := t.Conn.(*sql.Tx); ok && t.Dialect.IsTransient(cause) {
		lostTransactions.Swap(tx, cause)
	}
}

// lossOf returns the error that recordLoss has recorded for a connection, or nil.
func lossOf(conn gorm.ConnPool) error {
	tx, ok := conn.(*sql.Tx)
	if !ok {
		return nil
	}
	loss, _ := lostTransactions.Load(tx)
	return loss
}
