package idempotency

import (
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/inspection"
)

//nolint:gochecknoinits // See inspection.TargetOf.
func init() { inspection.TargetOf = inspectionTarget }

// inspectionTarget returns the operator queries and the retention policy of the plugin that is registered on db.
func inspectionTarget(db *gorm.DB) (inspection.Target, error) {
	p, keys, err := storeOf(db)
	if err != nil {
		return inspection.Target{}, err
	}
	return inspection.Target{Admin: keys.Admin(db), Retention: p.retention}, nil
}
