package postgres

import (
	"context"
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Sweep deletes the rows of a table whose end has come, batch by batch.
type Sweep struct {
	Table     store.Table
	Retention store.RetentionPolicy
	RunInTx   store.TxRunner

	leaves      []Leaf
	distributed bool // Citus has no ctid

	// Where the last batch has ended. Index entries of deleted rows stay until vacuum has come, and a batch that passed
	// over them would read all that the batches before it have deleted.
	reached map[place]time.Time
	began   time.Time // at the beginning, last
}

// place identifies the progress of one kind of change in one relation.
type place struct {
	relation string
	change   string
}

// fromTheBeginning is how often a sweep looks again at rows that were locked, referenced or protected.
const fromTheBeginning = time.Hour

// ResetCursor implements store.Sweep.
func (s *Sweep) ResetCursor() { s.began = time.Time{} }

// Prepare implements store.Sweep.
func (s *Sweep) Prepare(ctx context.Context) error {
	if time.Since(s.began) > fromTheBeginning {
		s.reached, s.began = make(map[place]time.Time), time.Now()
	}
	return s.RunInTx(ctx, store.ReadOnly, func(e store.Executor) error {
		err := CheckSchema(ctx, e.Conn, s.Table)
		if err != nil {
			return err
		}
		citus, err := readDistribution(ctx, e.Conn, s.Table)
		if err != nil {
			return err
		}
		s.distributed = citus.keyTable
		s.leaves = []Leaf{{Relation: s.Table.Quoted()}}
		if !s.distributed {
			s.leaves, err = Leaves(ctx, e.Conn, s.Table)
		}
		return err
	})
}

// Delete implements store.Sweep.
func (s *Sweep) Delete(ctx context.Context, limit int64) (store.SweepResult, error) {
	var result store.SweepResult
	reached := make(map[place]time.Time)
	err := s.RunInTx(ctx, store.ReadWrite, func(plain store.Executor) error {
		e := Executor{plain}
		var gotLock bool
		err := e.Query(ctx, "lock the table for a sweep", func(rows *sql.Rows) error {
			var planner string
			return rows.Scan(&gotLock, &planner)
		}, sweepLock, s.Table.Quoted())
		if err != nil {
			return err
		}
		if !gotLock {
			result.Busy = true
			return nil
		}
		// Deletions come first, so that a batch that deletes nothing means that nothing is left to delete.
		result.Deleted, err = s.apply(ctx, e, limit, reached, deleteWithoutExpiry(s.Retention.Fallback), deleteExpired(s.Retention.Minimum))
		if err != nil {
			return err
		}
		backfilled, err := s.apply(ctx, e, limit-result.Deleted, reached, backfillExpiry(s.Retention.Fallback))
		result.More = result.Deleted+backfilled == limit
		return err
	})
	if err != nil {
		return store.SweepResult{}, err
	}
	for place, at := range reached { // only now is it committed
		s.reached[place] = at
	}
	return result, nil
}

// apply makes the changes in order, to at most limit rows in total, and returns how many rows it changed.
func (s *Sweep) apply(ctx context.Context, e Executor, limit int64, reached map[place]time.Time, changes ...change) (int64, error) {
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

func (s *Sweep) applyToLeaf(ctx context.Context, e Executor, c change, leaf Leaf, limit int64, reached map[place]time.Time) (changed int64, err error) {
	args := append([]any{limit}, c.args...)
	if s.distributed {
		return e.Exec(ctx, c.name, c.byKey(leaf), args...)
	}
	at := place{relation: leaf.Relation, change: c.name}
	from := "-infinity"
	if last, known := s.reached[at]; known {
		from = last.Format(time.RFC3339Nano)
	}
	args = append(args, from)
	err = e.Query(ctx, c.name, func(rows *sql.Rows) error {
		var end Time
		err := rows.Scan(&changed, &end)
		reached[at] = time.Time(end)
		return err
	}, c.byPlace(leaf, len(args)), args...)
	return changed, err
}

// sweepNumber is the number of the advisory lock of a table's sweeps.
const sweepNumber = `hashtextextended('idempotency sweep', 0) # pg_catalog.to_regclass($1::text)::oid::bigint`

// sweepLock takes the table's sweep lock for one transaction, if it is free, and keeps the planner on the index there.
// It would else sort all that is over for the sake of one batch, in a bitmap or behind a sequential scan. Plans then
// look expensive enough for JIT, which would compile the check of a foreign key to a key anew for each row that is
// deleted. And a plan for any arguments would read the retentions of all sources anew for each row.
const sweepLock = `SELECT pg_try_advisory_xact_lock(` + sweepNumber + `),
  concat(set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true), set_config('jit', 'off', true),
    set_config('plan_cache_mode', 'force_custom_plan', true))`
