package sqlbase

import (
	"context"
	"database/sql"
	"encoding/hex"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// maxSkipped is how many expired keys a batch may skip, because they are protected or locked.
const maxSkipped = 10_000

// sweep deletes expired keys in the order of their expiry times. A minimum retention may protect any number of them. So
// reads, which take no locks, first find a window of limited size, and the write transaction scans only that.
type sweep struct {
	on        *Database
	runInTx   store.TxRunner
	deletable Condition
	remaining Condition // the expiry times that this pass has not finished
}

// NewSweep returns a sweep of the table. It needs no fallback retention, because every key has an expiry time.
func (d *Database) NewSweep(retention store.RetentionPolicy, together store.TxRunner) store.Sweep {
	s := &sweep{on: d, runInTx: together, deletable: d.Deletable(retention.Minimum, 0)}
	s.ResetCursor()
	return s
}

// ResetCursor implements store.Sweep.
func (s *sweep) ResetCursor() { s.remaining = Condition{SQL: "TRUE"} }

// Prepare implements store.Sweep.
func (s *sweep) Prepare(ctx context.Context) error {
	return s.runInTx(ctx, store.ReadOnly, func(e store.Executor) error { return s.on.CheckSchema(ctx, e) })
}

// Delete implements store.Sweep.
func (s *sweep) Delete(ctx context.Context, limit int64) (store.SweepResult, error) {
	var deleted int64
	size := limit + maxSkipped
	next, err := s.nextWindow(ctx, size)
	if err == nil && next.keys > 0 {
		deleted, err = s.deleteWithin(ctx, next, limit)
	}
	switch {
	case s.on.Meaning(err) == Locked:
		return store.SweepResult{Busy: true}, nil
	case err != nil:
		return store.SweepResult{}, s.on.explain("sweep", err)
	case deleted == limit: // The window may have more.
		s.remaining = expiry(">=", next.first)
	case next.keys == size: // More expired keys may follow the window.
		s.remaining = expiry(">", next.last)
	default:
		s.ResetCursor()
		return store.SweepResult{Deleted: deleted}, nil
	}
	return store.SweepResult{Deleted: deleted, More: true}, nil
}

// window is a range of expiry times that starts at a deletable key. It is zero if there is no such key.
type window struct {
	keys  int64 // including protected ones
	first hexText
	last  hexText
}

func (s *sweep) nextWindow(ctx context.Context, size int64) (found window, err error) {
	err = s.runInTx(ctx, store.ReadOnly, func(e store.Executor) error {
		start, err := s.span(ctx, e, s.remaining.and(s.deletable), 1)
		if err != nil || start.keys == 0 {
			return err
		}
		expired := s.on.Deletable(nil, 0)
		found, err = s.span(ctx, e, expiry(">=", start.first).and(expired), size)
		return err
	})
	return found, err
}

// span returns the window of the first keys that match a condition. The times are hex-encoded because SQLite compares
// them as text, and some drivers reformat text that looks like a time.
func (s *sweep) span(ctx context.Context, e store.Executor, where Condition, size int64) (found window, err error) {
	query := "SELECT COUNT(*), HEX(CAST(MIN(expires_at) AS CHAR)), HEX(CAST(MAX(expires_at) AS CHAR)) FROM (SELECT expires_at FROM " +
		s.on.name + " WHERE " + where.SQL + " ORDER BY expires_at LIMIT ?) AS oldest"
	scan := func(rows *sql.Rows) error { return rows.Scan(&found.keys, &found.first, &found.last) }
	err = e.Query(ctx, scan, query, where.ArgsWith(size)...)
	return found, err
}

func (s *sweep) deleteWithin(ctx context.Context, w window, limit int64) (deleted int64, err error) {
	// The window comes first, so that SQLite uses it to bound the index scan.
	where := expiry(">=", w.first).and(expiry("<=", w.last)).and(s.deletable)
	err = s.runInTx(ctx, store.ReadWrite, func(e store.Executor) (err error) {
		deleted, err = e.Exec(ctx, s.on.DeleteOldest(s.on.name, where.SQL), where.ArgsWith(limit)...)
		return err
	})
	return deleted, err
}

func expiry(operator string, at hexText) Condition {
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
