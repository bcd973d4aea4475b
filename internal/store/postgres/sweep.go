package postgres

import (
	"context"
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// sweep deletes the rows of a table whose end has come, batch by batch.
type sweep struct {
	table     store.Table
	retention store.RetentionPolicy
	runInTx   store.TxRunner

	leaves      []leafRelation
	distributed bool // Citus has no ctid

	// Where the last batch has ended. Index entries of deleted rows stay until vacuum has come, and a batch that passed
	// over them would read all that the batches before it have deleted.
	cursors        map[cursorID]time.Time
	cursorsResetAt time.Time // at the beginning, last
}

// cursorID identifies the progress of one kind of change in one relation.
type cursorID struct {
	relation string
	change   string
}

// cursorResetInterval is how often a sweep looks again at rows that were locked, referenced or protected.
const cursorResetInterval = time.Hour

// ResetCursor implements store.Sweep.
func (s *sweep) ResetCursor() { s.cursorsResetAt = time.Time{} }

// Prepare implements store.Sweep.
func (s *sweep) Prepare(ctx context.Context) error {
	if time.Since(s.cursorsResetAt) > cursorResetInterval {
		s.cursors, s.cursorsResetAt = make(map[cursorID]time.Time), time.Now()
	}
	return s.runInTx(ctx, store.ReadOnly, func(e store.Executor) error {
		err := CheckSchema(ctx, e.Conn, s.table)
		if err != nil {
			return err
		}
		citus, err := readDistribution(ctx, e.Conn, s.table)
		if err != nil {
			return err
		}
		s.distributed = citus.keyTable
		s.leaves = []leafRelation{{name: s.table.Quoted()}}
		if !s.distributed {
			s.leaves, err = listLeaves(ctx, e.Conn, s.table)
		}
		return err
	})
}

// Delete implements store.Sweep.
func (s *sweep) Delete(ctx context.Context, limit int64) (store.SweepResult, error) {
	var result store.SweepResult
	reached := make(map[cursorID]time.Time)
	err := s.runInTx(ctx, store.ReadWrite, func(plain store.Executor) error {
		e := operationExecutor{plain}
		var gotLock bool
		err := e.Query(ctx, "lock the table for a sweep", func(rows *sql.Rows) error {
			var planner string
			return rows.Scan(&gotLock, &planner)
		}, sweepLockQuery, s.table.Quoted())
		if err != nil {
			return err
		}
		if !gotLock {
			result.Busy = true
			return nil
		}
		// Deletions come first, so that a batch that deletes nothing means that nothing is left to delete.
		result.Deleted, err = s.apply(ctx, e, limit, reached, deleteWithoutExpiry(s.retention.Fallback), deleteExpired(s.retention.Minimum))
		if err != nil {
			return err
		}
		backfilled, err := s.apply(ctx, e, limit-result.Deleted, reached, backfillExpiry(s.retention.Fallback))
		result.More = result.Deleted+backfilled == limit
		return err
	})
	if err != nil {
		return store.SweepResult{}, err
	}
	for place, at := range reached { // only now is it committed
		s.cursors[place] = at
	}
	return result, nil
}

// apply makes the changes in order, to at most limit rows in total, and returns how many rows it changed.
func (s *sweep) apply(ctx context.Context, e operationExecutor, limit int64, reached map[cursorID]time.Time, changes ...change) (int64, error) {
	var total int64
	for _, c := range changes {
		for _, leaf := range s.leaves {
			if total == limit {
				return total, nil
			}
			changed, err := s.applyToLeaf(ctx, e, c, leaf, limit-total, reached)
			if err != nil {
				return 0, err
			}
			total += changed
		}
	}
	return total, nil
}

func (s *sweep) applyToLeaf(ctx context.Context, e operationExecutor, c change, leaf leafRelation, limit int64, reached map[cursorID]time.Time) (changed int64, err error) {
	args := append([]any{limit}, c.args...)
	if s.distributed {
		return e.Exec(ctx, c.name, c.byKey(leaf), args...)
	}
	at := cursorID{relation: leaf.name, change: c.name}
	from := "-infinity"
	if last, known := s.cursors[at]; known {
		from = last.Format(time.RFC3339Nano)
	}
	args = append(args, from)
	err = e.Query(ctx, c.name, func(rows *sql.Rows) error {
		var end hexTime
		err := rows.Scan(&changed, &end)
		reached[at] = time.Time(end)
		return err
	}, c.byCTID(leaf, len(args)), args...)
	return changed, err
}

// sweepLockNumber is the number of the advisory lock of a table's sweeps.
const sweepLockNumber = `hashtextextended('idempotency sweep', 0) # pg_catalog.to_regclass($1::text)::oid::bigint`

// sweepLockQuery takes the table's sweep lock for one transaction, if it is free, and keeps the planner on the index there.
// It would else sort all that is over for the sake of one batch, in a bitmap or behind a sequential scan. Plans then
// look expensive enough for JIT, which would compile the check of a foreign key to a key anew for each row that is
// deleted. And a plan for any arguments would read the retentions of all sources anew for each row.
const sweepLockQuery = `SELECT pg_try_advisory_xact_lock(` + sweepLockNumber + `),
  concat(set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), set_config('jit', 'off', true),
    set_config('plan_cache_mode', 'force_custom_plan', true))`
