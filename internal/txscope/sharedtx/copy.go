package sharedtx

import (
	"bytes"
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"sync"
)

// copyIn is lib/pq's COPY: a prepared statement that takes a row each time that it is run, and ends without one. The
// rows are kept until then, since the connection takes no other statement in the middle of a COPY.
type copyIn struct {
	stmt

	rows     [][]any
	markSent func()
}

// CheckNamedValue copies a value: the caller may use its memory for the next row.
func (*copyIn) CheckNamedValue(arg *driver.NamedValue) (err error) {
	arg.Value, err = driver.DefaultParameterConverter.ConvertValue(arg.Value)
	if shared, ok := arg.Value.([]byte); ok {
		arg.Value = bytes.Clone(shared)
	}
	return err
}

func (s *copyIn) ExecContext(ctx context.Context, args []driver.NamedValue) (result driver.Result, err error) {
	if len(args) > 0 {
		if s.rows = append(s.rows, sqlArgs(args)); len(s.rows) == 1 {
			s.markSent = s.conn.trackCopy()
		}
		return driver.RowsAffected(0), nil
	}
	rows := s.rows
	if s.rows = nil; len(rows) > 0 {
		s.markSent()
	}
	err = s.conn.run(ctx, s.query, func(p *Subtx, _ bool) (err error) {
		prepared, err := p.t.Conn.PrepareContext(ctx, s.query)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, prepared.Close()) }()
		for _, row := range append(rows, nil) {
			if result, err = prepared.ExecContext(ctx, row...); err != nil {
				return err
			}
		}
		return nil
	})
	return result, err
}

// trackCopy keeps the handler from succeeding until a COPY has ended, or its transaction is undone.
func (c *conn) trackCopy() (ended func()) {
	c.subtx.t.pendingCopies.Add(1)
	ended = sync.OnceFunc(func() { c.subtx.t.pendingCopies.Add(-1) })
	cmp.Or(c.begun, c.subtx).OnRollback(ended)
	return ended
}

// errCopying: rows were given to a COPY, and never sent.
var errCopyPending = errors.New("idempotency: a COPY has not ended: run its statement once without values, before the handler returns")
