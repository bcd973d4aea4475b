package sqlbase

import (
	"context"
	"database/sql"
	"encoding/hex"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxSkipped is how many expired keys a batch may skip, because they are protected or locked.
const maxSkipped = 10_000

// SweepParams are the parameters of [Table.NewSweep].
type SweepParams struct {
	// Minimum keeps keys past their expiry time. There is no fallback retention, because every key has an expiry time.
	Minimum store.Retentions

	RunInTx store.TxRunner
	Clock   Clock

	// DeleteOldest returns a statement that deletes the keys that match a condition and expire first. Its last argument
	// is the maximum number of keys.
	DeleteOldest func(table, condition string) string

	// CheckSchema is store.Store.CheckSchema.
	CheckSchema func(ctx context.Context, e store.Executor) error

	// IsLocked reports whether a statement failed because of another transaction's lock.
	IsLocked func(err error) bool
}

// sweep deletes expired keys in the order of their expiry times. A minimum retention may protect any number of them. So
// reads, which take no locks, first find a window of limited size, and the write transaction scans only that.
type sweep struct {
	SweepParams

	table     Table
	deletable Condition

	// remaining matches the expiry times that this pass has not finished.
	remaining Condition
}

// NewSweep returns a sweep of the table.
func (t Table) NewSweep(params SweepParams) store.Sweep {
	s := &sweep{SweepParams: params, table: t, deletable: Deletable(params.Clock, params.Minimum, 0)}
	s.ResetCursor()
	return s
}

// ResetCursor implements store.Sweep.
func (s *sweep) ResetCursor() { s.remaining = Condition{SQL: "TRUE"} }

// Prepare implements store.Sweep.
func (s *sweep) Prepare(ctx context.Context) error {
	return s.RunInTx(ctx, store.ReadOnly, func(e store.Executor) error { return s.CheckSchema(ctx, e) })
}

// Delete implements store.Sweep.
func (s *sweep) Delete(ctx context.Context, limit int64) (store.SweepResult, error) {
	result, err := s.deleteBatch(ctx, limit)
	if s.IsLocked(err) {
		return store.SweepResult{Busy: true}, nil
	}
	return result, s.table.WrapError("sweep", err)
}

// deleteBatch deletes keys from the next window, and moves the cursor.
func (s *sweep) deleteBatch(ctx context.Context, limit int64) (store.SweepResult, error) {
	size := limit + maxSkipped
	next, err := s.nextWindow(ctx, size)
	if err != nil {
		return store.SweepResult{}, err
	}
	var deleted int64
	if next.keys > 0 {
		deleted, err = s.deleteWithin(ctx, next, limit)
		if err != nil {
			return store.SweepResult{}, err
		}
	}
	switch {
	case deleted == limit: // The window may have more.
		s.remaining = expiresAt(">=", next.first)
	case next.keys == size: // More expired keys may follow the window.
		s.remaining = expiresAt(">", next.last)
	default:
		s.ResetCursor()
		return store.SweepResult{Deleted: deleted}, nil
	}
	return store.SweepResult{Deleted: deleted, More: true}, nil
}

// window is a range of expiry times that starts at a deletable key. It is zero if there is no such key.
type window struct {
	// keys is the number of keys in the window, including protected ones.
	keys int64

	first hexText
	last  hexText
}

func (s *sweep) nextWindow(ctx context.Context, size int64) (found window, err error) {
	err = s.RunInTx(ctx, store.ReadOnly, func(e store.Executor) error {
		start, err := s.firstKeys(ctx, e, s.remaining.and(s.deletable), 1)
		if err != nil || start.keys == 0 {
			return err
		}
		found, err = s.firstKeys(ctx, e, expiresAt(">=", start.first).and(expired(s.Clock, 0)), size)
		return err
	})
	return found, err
}

// firstKeys returns the window of the first keys that match a condition. The times are hex-encoded because SQLite
// compares them as text, and some drivers reformat text that looks like a time.
func (s *sweep) firstKeys(ctx context.Context, e store.Executor, where Condition, size int64) (found window, err error) {
	query := "SELECT COUNT(*), HEX(CAST(MIN(expires_at) AS CHAR)), HEX(CAST(MAX(expires_at) AS CHAR)) FROM (SELECT expires_at FROM " +
		s.table.Name + " WHERE " + where.SQL + " ORDER BY expires_at LIMIT ?) AS oldest"
	scan := func(rows *sql.Rows) error { return rows.Scan(&found.keys, &found.first, &found.last) }
	err = e.Query(ctx, scan, query, where.ArgsWith(size)...)
	return found, err
}

func (s *sweep) deleteWithin(ctx context.Context, w window, limit int64) (deleted int64, err error) {
	// The window comes first, so that SQLite uses it to bound the index scan.
	where := expiresAt(">=", w.first).and(expiresAt("<=", w.last)).and(s.deletable)
	err = s.RunInTx(ctx, store.ReadWrite, func(e store.Executor) (err error) {
		deleted, err = e.Exec(ctx, s.DeleteOldest(s.table.Name, where.SQL), where.ArgsWith(limit)...)
		return err
	})
	return deleted, err
}

func expiresAt(operator string, at hexText) Condition {
	return Condition{SQL: "expires_at " + operator + " ?", args: []any{string(at)}}
}

// hexText is a column of hex-encoded text. NULL is the empty string.
type hexText string

// Scan implements sql.Scanner.
func (h *hexText) Scan(column any) error {
	var encoded sql.NullString
	if err := encoded.Scan(column); err != nil {
		return err
	}
	decoded, err := hex.DecodeString(encoded.String)
	*h = hexText(decoded)
	return err
}
