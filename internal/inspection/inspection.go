// Package inspection gives package doctor, the web UI and the CLI access to the operator queries of a registered plugin,
// without adding them to the public API.
//
// It may import only GORM and the packages store and triage.
package inspection

import (
	"context"
	"fmt"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// Target is the key table of the plugin that is registered on a handle.
type Target struct {
	Admin store.Admin

	// Triage finds and recovers the events that have failed.
	Triage triage.Triage

	// Retention is the plugin's policy, so that operators count expired keys the same way as its sweeper.
	Retention store.RetentionPolicy
}

// TargetOf returns the target of a handle. It fails where idempotency.ConfigOf does, and does no I/O.
//
// It is a variable because the implementation needs the plugin's unexported fields. The root package sets it once, during
// package initialization, so callers must import that package. Nothing else may assign it.
var TargetOf func(db *gorm.DB) (Target, error)

// Health runs the health checks of the target's store.
func (t Target) Health(ctx context.Context) (*store.HealthReport, error) {
	report, err := t.Admin.Health(ctx, t.Retention)
	if err != nil {
		return nil, fmt.Errorf("inspect the idempotency keys table: %w", err)
	}
	return report, nil
}
