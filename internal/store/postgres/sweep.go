package postgres

import (
	"context"
	"maps"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// sweep implements store.Sweep.
type sweep struct {
	table     store.Table
	retention store.RetentionPolicy
	runInTx   store.TxRunner

	leaves []leafRelation

	// cursors record where the last batch ended. The index entries of deleted rows remain until VACUUM runs, so a batch
	// that started at the beginning would read everything that earlier batches deleted.
	cursors        cursorSet
	cursorsResetAt time.Time
}

// cursorSet has the position in the index at which each change resumes.
type cursorSet map[cursorID]time.Time

// cursorID identifies the progress of one kind of change in one relation.
type cursorID struct {
	relation string
	change   string
}

// cursorResetInterval is how often a sweep revisits rows that were locked, referenced or protected.
const cursorResetInterval = time.Hour

// ResetCursor implements store.Sweep.
func (s *sweep) ResetCursor() { s.cursorsResetAt = time.Time{} }

// Prepare implements store.Sweep.
func (s *sweep) Prepare(ctx context.Context) error {
	if time.Since(s.cursorsResetAt) > cursorResetInterval {
		s.cursors = make(cursorSet)
		s.cursorsResetAt = time.Now()
	}
	return s.runInTx(ctx, store.ReadOnly, func(e store.Executor) error {
		if err := CheckSchema(ctx, e.Conn, s.table); err != nil {
			return err
		}
		var err error
		s.leaves, err = listLeaves(ctx, e.Conn, s.table)
		return err
	})
}

// Delete implements store.Sweep.
func (s *sweep) Delete(ctx context.Context, limit int64) (store.SweepResult, error) {
	var result store.SweepResult
	advanced := make(cursorSet)
	err := s.runInTx(ctx, store.ReadWrite, func(e store.Executor) (err error) {
		result, err = s.runBatch(ctx, operationExecutor{Executor: e}, limit, advanced)
		return err
	})
	if err != nil {
		return store.SweepResult{}, err
	}
	maps.Copy(s.cursors, advanced) // The cursors move only after the batch has committed.
	return result, nil
}

// runBatch runs the statements of one batch, and records the new cursor positions in advanced.
func (s *sweep) runBatch(ctx context.Context, e operationExecutor, limit int64, advanced cursorSet) (store.SweepResult, error) {
	var gotLock bool
	var settings string
	if err := e.Query(ctx, "lock the table for a sweep", scanInto(&gotLock, &settings), sweepLockQuery, s.table.Quoted()); err != nil {
		return store.SweepResult{}, err
	}
	if !gotLock {
		return store.SweepResult{Busy: true}, nil
	}

	// Deletions come first, so that a batch that deletes nothing means that nothing is left to delete.
	deleted, err := s.apply(ctx, e, limit, advanced, deleteWithoutExpiry(s.retention.Fallback), deleteExpired(s.retention.Minimum))
	if err != nil {
		return store.SweepResult{}, err
	}
	backfilled, err := s.apply(ctx, e, limit-deleted, advanced, backfillExpiry(s.retention.Fallback))
	if err != nil {
		return store.SweepResult{}, err
	}
	return store.SweepResult{Deleted: deleted, More: deleted+backfilled == limit}, nil
}

// apply makes the changes in order, to at most limit rows in total, and returns how many rows it changed.
func (s *sweep) apply(ctx context.Context, e operationExecutor, limit int64, advanced cursorSet, changes ...change) (int64, error) {
	var total int64
	for _, c := range changes {
		for _, leaf := range s.leaves {
			if total == limit {
				return total, nil
			}
			changed, err := s.applyToLeaf(ctx, e, c, leaf, limit-total, advanced)
			if err != nil {
				return 0, err
			}
			total += changed
		}
	}
	return total, nil
}

func (s *sweep) applyToLeaf(ctx context.Context, e operationExecutor, c change, leaf leafRelation, limit int64, advanced cursorSet) (changed int64, err error) {
	args := append([]any{limit}, c.args...)
	id := cursorID{relation: leaf.name, change: c.name}
	from := "-infinity"
	if cursor, ok := s.cursors[id]; ok {
		from = cursor.Format(time.RFC3339Nano)
	}
	args = append(args, from)
	var end hexTime
	if err := e.Query(ctx, c.name, scanInto(&changed, &end), c.render(leaf, len(args)), args...); err != nil {
		return 0, err
	}
	advanced[id] = time.Time(end)
	return changed, nil
}

// sweepLockNumber is the number of the advisory lock that serializes the sweeps of a table.
const sweepLockNumber = `hashtextextended('idempotency sweep', 0) # pg_catalog.to_regclass($1::text)::oid::bigint`

// sweepLockQuery tries to take the table's sweep lock, and configures the planner for the rest of the transaction.
//
// Sequential and bitmap scans are disabled, because they would sort all expired keys for one batch. That makes plans
// look expensive enough for JIT, which would recompile the check of a referencing foreign key for each deleted row. A
// generic plan would parse the retentions of all sources again for each row.
const sweepLockQuery = `SELECT pg_try_advisory_xact_lock(` + sweepLockNumber + `),
  concat(set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), set_config('jit', 'off', true),
    set_config('plan_cache_mode', 'force_custom_plan', true))`
