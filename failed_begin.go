package idempotency

import (
	"errors"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/logline"
	"github.com/gorm-idempotency/idempotency/internal/txscope"
)

// warnOfFailedBegin explains GORM's "invalid transaction" to a handler that has checked the error of Begin, and returned it.
// An inner call leaves that to the enclosing one, which holds a connection that the logger may need.
func (c *call) warnOfFailedBegin(err error) {
	isOutermostHandler := c.scope.Tx != nil && txscope.OwnerOf(c.scope.Parent) == nil
	if !isOutermostHandler || !errors.Is(err, gorm.ErrInvalidTransaction) {
		return
	}
	hasKnownCause := c.scope.Rejection() != nil || c.scope.HookReportedInvalidTransaction()
	if !hasKnownCause && c.plugin.warnings.First("failed Begin") {
		logline.Warnf(WithoutScope(c.ctx), c.db.Logger, "idempotency: the handler of %v returned gorm.ErrInvalidTransaction; "+
			"if it comes from Begin, which fails because tx is already a transaction, %s", c.scope.Key.Key, txscope.BeginRemedy)
	}
}
