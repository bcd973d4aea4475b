package sqlbase

import (
	"context"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency/internal/sqlconn/gormconn"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const (
	// MaxRetentionBatch is the maximum number of keys that one transaction updates. The transaction blocks duplicates
	// of those keys on MySQL, and all new events on SQLite. MariaDB would turn an IN list of 1000 values into a
	// subquery, which may lock other keys.
	MaxRetentionBatch = 900

	// A batch that hits a lock is rolled back and retried after retentionLockPause, for up to retentionLockWait.
	retentionLockPause = 50 * time.Millisecond
	retentionLockWait  = 30 * time.Second
)

// HasKeysWithoutExpiry implements store.Admin.
func (a Admin) HasKeysWithoutExpiry(ctx context.Context) (bool, error) {
	count, err := Read(ctx, a, func(r Reader) (int, error) { return r.countUpTo("", Condition{SQL: "expires_at IS NULL"}, 1) })
	return count > 0, err
}

// RetentionApplies implements store.Admin.
func (a Admin) RetentionApplies(ctx context.Context, retentions store.Retentions) (bool, error) {
	e := store.Executor{Conn: a.DB.Statement.ConnPool, Logger: a.DB.Logger}
	return a.Keys.RetentionApplies(ctx, e, a.Clock, retentions)
}

// RetentionUpdate holds the database-specific parts of [Admin.UpdateRetention].
type RetentionUpdate struct {
	// Expiry is an expression for the new expiry time of a key.
	Expiry string

	// Lock locks keys of the source before they are updated.
	Lock func(ctx context.Context, e store.Executor, eventIDs []string) error

	// IsLocked reports whether a statement failed because of another transaction's lock.
	IsLocked func(err error) bool
}

// UpdateRetention implements store.Admin.SetRetention. A plain read selects the batch, and the UPDATE names each of its
// keys. An UPDATE of a range would wait for in-flight keys in that range while holding its own locks.
func (a Admin) UpdateRetention(ctx context.Context, params store.RetentionParams, update RetentionUpdate) (store.RetentionResult, error) {
	query := Query{
		Operation: "find the keys of a source",
		SQL:       "SELECT event_id FROM " + a.Keys.Name + ForcePrimaryKey + " WHERE source = ? AND event_id > ? ORDER BY event_id LIMIT ?",
		Args:      []any{params.Source, params.AfterEventID, min(max(params.Limit, 0), MaxRetentionBatch)},
	}
	eventIDs, err := Read(ctx, a, func(r Reader) ([]string, error) { return collectRows(r, query, scanString) })
	if err != nil || len(eventIDs) == 0 {
		return store.RetentionResult{}, err
	}

	deadline := time.Now().Add(retentionLockWait)
	for {
		changed, err := a.updateExpiry(ctx, params.Source, eventIDs, update)
		if err == nil {
			return store.RetentionResult{Changed: changed, LastEventID: eventIDs[len(eventIDs)-1]}, nil
		}
		if !update.IsLocked(err) || time.Now().After(deadline) {
			return store.RetentionResult{}, a.Keys.WrapError("change the retention of keys", err)
		}
		select {
		case <-ctx.Done():
			return store.RetentionResult{}, a.Keys.WrapError("change the retention of keys", store.WithContextError(ctx, err))
		case <-time.After(retentionLockPause):
		}
	}
}

func (a Admin) updateExpiry(ctx context.Context, source string, eventIDs []string, update RetentionUpdate) (changed int64, err error) {
	statement := "UPDATE " + a.Keys.Name + ForcePrimaryKey + " SET expires_at = " + update.Expiry + WhereKeys(len(eventIDs)) +
		" AND (expires_at IS NULL OR expires_at <> " + update.Expiry + ")"
	err = a.Store.RunInTx(ctx, a.DB.Statement.ConnPool, store.ReadWrite, func(tx gorm.ConnPool) error {
		e := store.Executor{Conn: gormconn.Unwrap(tx), Logger: logger.Discard}
		if err := update.Lock(ctx, e, eventIDs); err != nil {
			return err
		}
		changed, err = e.Exec(ctx, statement, KeyArgs(source, eventIDs)...)
		return err
	})
	return changed, err
}
