package sqlbase

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// MaxKeysPerDelete keeps a statement within the servers' limits on parameters, and on the memory for planning it.
const MaxKeysPerDelete = 500

// SweepParams are the parameters of [Table.NewSweep].
type SweepParams struct {
	Retention store.RetentionPolicy
	RunInTx   store.TxRunner
	Clock     Clock

	// CheckSchema is store.Store.CheckSchema.
	CheckSchema func(ctx context.Context, e store.Executor) error

	// FindIndex describes the table's index on expires_at.
	FindIndex func(ctx context.Context, e store.Executor) (ExpiryIndex, error)

	// Prefixed returns an expression for a value as text, preceded by any one byte. The prefix keeps drivers from
	// reformatting text that looks like a time, which would then no longer equal the stored value.
	Prefixed func(expression string) string

	// DeleteStatement returns a statement that deletes the rows that match a condition. The condition starts with a
	// list of rows.
	DeleteStatement func(table, condition string) string

	// IsLocked reports whether a statement failed because of another transaction's lock.
	IsLocked func(err error) bool

	// IsConflict reports whether a batch was rolled back because another transaction changed the same rows.
	IsConflict func(err error) bool
}

// sweep deletes keys in passes over the index on expires_at. Each batch finds its keys with plain reads, which take no
// locks, and then deletes exactly those. Protected keys therefore never prolong a write transaction.
type sweep struct {
	SweepParams

	table Table
	index ExpiryIndex

	// cursor moves only after a batch has committed.
	cursor cursor
}

// NewSweep returns a sweep of the table.
func (t Table) NewSweep(params SweepParams) store.Sweep { return &sweep{SweepParams: params, table: t} }

// ResetCursor implements store.Sweep.
func (s *sweep) ResetCursor() { s.cursor = cursor{} }

// Prepare implements store.Sweep.
func (s *sweep) Prepare(ctx context.Context) error {
	return s.RunInTx(ctx, store.ReadOnly, func(e store.Executor) error {
		if err := s.CheckSchema(ctx, e); err != nil {
			return err
		}
		index, err := s.FindIndex(ctx, e)
		if err != nil {
			return s.table.WrapError("find the index on expires_at", err)
		}
		if !slices.Equal(index.RowID, s.index.RowID) {
			s.ResetCursor()
		}
		s.index = index
		return nil
	})
}

// Delete implements store.Sweep.
func (s *sweep) Delete(ctx context.Context, limit int64) (store.SweepResult, error) {
	for {
		result, err := s.deleteNext(ctx, limit)
		switch {
		case s.IsConflict(err):
			return store.SweepResult{Busy: true}, nil
		case s.IsLocked(err):
			return store.SweepResult{Blocked: true}, nil
		case err != nil:
			return store.SweepResult{}, s.table.WrapError("sweep", err)
		}
		// A batch that deletes nothing must mean that nothing is left, and not that its keys were locked.
		if result.Deleted > 0 || !result.More {
			return result, nil
		}
	}
}

// deleteNext deletes those of the next limit deletable keys that are not locked, and moves the cursor past all of them.
func (s *sweep) deleteNext(ctx context.Context, limit int64) (store.SweepResult, error) {
	var found []rowID
	var next cursor
	err := s.RunInTx(ctx, store.ReadOnly, func(e store.Executor) (err error) {
		found, next, err = s.findNext(ctx, e, limit)
		return err
	})
	if err != nil {
		return store.SweepResult{}, err
	}
	deleted, err := s.deleteRows(ctx, found)
	if err != nil {
		return store.SweepResult{}, err
	}
	s.cursor = next
	return store.SweepResult{Deleted: deleted, More: !next.atEnd}, nil
}

// deleteRows deletes rows in one transaction. It checks each again, because it may have been renewed or replaced.
func (s *sweep) deleteRows(ctx context.Context, rows []rowID) (deleted int64, err error) {
	if len(rows) == 0 {
		return 0, nil
	}
	overdue := Overdue(s.Clock, s.Retention, 0)
	err = s.RunInTx(ctx, store.ReadWrite, func(e store.Executor) error {
		for chunk := range slices.Chunk(rows, MaxKeysPerDelete) {
			where := s.isOneOf(chunk).and(overdue)
			count, err := e.Exec(ctx, s.DeleteStatement(s.table.Name, where.SQL), where.args...)
			if err != nil {
				return err
			}
			deleted += count
		}
		return nil
	})
	return deleted, err
}

// isOneOf matches the given rows. Those that differ only in their last column share a list, which every planner turns
// into lookups. Not every planner does that for a list of tuples.
func (s *sweep) isOneOf(rows []rowID) Condition {
	last := len(s.index.RowID) - 1
	groups := make(map[string][]rowID)
	for _, row := range rows {
		shared := strings.Join(row[:last], "")
		groups[shared] = append(groups[shared], row)
	}

	var terms []string
	var args []any
	for _, shared := range slices.Sorted(maps.Keys(groups)) {
		group := groups[shared]
		list := Condition{SQL: s.index.RowID[last] + " IN (?" + strings.Repeat(", ?", len(group)-1) + ")"}
		for _, row := range group {
			list.args = append(list.args, row[last])
		}
		term := equalTo(s.index.RowID[:last], group[0]).and(list)
		terms = append(terms, term.SQL)
		args = append(args, term.args...)
	}
	return Condition{SQL: "(" + strings.Join(terms, " OR ") + ")", args: args}
}
