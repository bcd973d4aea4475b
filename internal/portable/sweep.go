package portable

import (
	"context"
	"database/sql"
	"encoding/hex"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// earliestTime sorts before every expiry time.
const earliestTime = "1000-01-01 00:00:00"

// sweep deletes expired keys in the order of their expiry times. A minimum retention may protect any number of them, so
// each batch is located with a read that takes no locks, starting where the previous batch ended.
type sweep struct {
	on        *Database
	together  store.Together
	deletable Condition
	resumeAt  string // an expiry time
}

// Sweep returns a sweep of the table. It needs no fallback retention, because every key has an expiry time.
func (d *Database) Sweep(retention store.RetentionPolicy, together store.Together) store.Sweep {
	return &sweep{on: d, together: together, deletable: d.Deletable(retention.Minimum, 0), resumeAt: earliestTime}
}

// BeginAnew implements store.Sweep.
func (s *sweep) BeginAnew() { s.resumeAt = earliestTime }

// Look implements store.Sweep.
func (s *sweep) Look(ctx context.Context) error {
	return s.together(ctx, true, func(e store.Executor) error { return s.on.CheckSchema(ctx, e) })
}

// Delete implements store.Sweep.
func (s *sweep) Delete(ctx context.Context, limit int64) (deleted int64, more, free bool, err error) {
	next, err := s.locate(ctx, limit)
	if err == nil && next.keys > 0 {
		deleted, err = s.deleteRange(ctx, next)
	}
	if s.on.Meaning(err) == Held {
		return 0, false, false, nil
	}
	if err != nil {
		return 0, false, false, s.on.explain("sweep", err)
	}

	progressed := deleted > 0 || next.last != s.resumeAt
	more = next.keys == limit && progressed
	s.resumeAt = next.last
	if !more {
		s.BeginAnew()
	}
	return deleted, more, true, nil
}

// expiryRange is where a batch of deletable keys lies. The times are empty if there are no keys.
type expiryRange struct {
	keys  int64
	first string
	last  string
}

func (s *sweep) locate(ctx context.Context, limit int64) (found expiryRange, err error) {
	// The times are hex-encoded because SQLite compares them as text, and some drivers reformat text that looks like one.
	query := "SELECT COUNT(*), HEX(CAST(MIN(expires_at) AS CHAR)), HEX(CAST(MAX(expires_at) AS CHAR)) FROM (SELECT expires_at FROM " + s.on.name +
		" WHERE " + s.deletable.SQL + " AND expires_at >= ? ORDER BY expires_at LIMIT ?) AS batch"
	scan := func(rows *sql.Rows) error {
		return rows.Scan(&found.keys, (*hexText)(&found.first), (*hexText)(&found.last))
	}
	err = s.together(ctx, true, func(e store.Executor) error {
		return e.Query(ctx, scan, query, s.deletable.ArgsWith(s.resumeAt, limit)...)
	})
	return found, err
}

func (s *sweep) deleteRange(ctx context.Context, r expiryRange) (deleted int64, err error) {
	// The range comes first, so that SQLite uses it to bound the index scan.
	statement := s.on.DeleteOldest(s.on.name, "expires_at >= ? AND expires_at <= ? AND "+s.deletable.SQL)
	args := append([]any{r.first, r.last}, s.deletable.ArgsWith(r.keys)...)
	err = s.together(ctx, false, func(e store.Executor) (err error) {
		deleted, err = e.Exec(ctx, statement, args...)
		return err
	})
	return deleted, err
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
