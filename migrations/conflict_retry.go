package migrations

import (
	"context"
	"database/sql"
	"math/rand/v2"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// maxConflictRetries is generous: each conflict means that another process has completed a step.
	maxConflictRetries = 30

	// longestConflictPause limits the random pause before a retry, in which the other process's work reaches this node.
	longestConflictPause = 200 * time.Millisecond
)

// retryConflicts repeats attempt while it loses to a concurrent run. No lock spans the nodes of a MySQL cluster, so the
// server rolls one of two runs back instead of serializing them.
func retryConflicts(ctx context.Context, db *sql.DB, attempt func() error) error {
	for retries := 0; ; retries++ {
		err := attempt()
		lost := isMySQLConflict(err) || isInterruptedByGalera(ctx, db, err)
		if !lost || retries == maxConflictRetries {
			return err
		}
		select {
		case <-time.After(rand.N(longestConflictPause)): //nolint:gosec // Jitter is not a secret.
		case <-ctx.Done():
			return store.WithContextError(ctx, err)
		}
	}
}
