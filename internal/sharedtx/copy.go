package sharedtx

import (
	"bytes"
	"cmp"
	"context"
	"database/sql/driver"
	"errors"
	"sync"

	"gorm.io/gorm"
)

// errWritePending fails a handler that may believe that a write has succeeded: see [Subtx.trackPending].
var errWritePending = errors.New("idempotency: a write failed at a row that the handler did not read, or a COPY is still in progress; " +
	"read all rows and check rows.Err, and call a COPY's Exec without arguments, before the handler returns")

// copyIn supports lib/pq's COPY, a prepared statement that is executed once per row and then once without arguments. It
// buffers the rows until that last call, because the connection accepts no other statement during a COPY.
type copyIn struct {
	stmt

	rows [][]any
	// markSent is the result of trackPending. It is set when the first row is buffered.
	markSent func()
}

// CheckNamedValue implements driver.NamedValueChecker. It copies the value, because the caller may reuse its memory for
// the next row.
func (*copyIn) CheckNamedValue(arg *driver.NamedValue) error {
	value, err := driver.DefaultParameterConverter.ConvertValue(arg.Value)
	if err != nil {
		return err
	}
	if data, ok := value.([]byte); ok {
		value = bytes.Clone(data)
	}
	arg.Value = value
	return nil
}

// ExecContext implements driver.StmtExecContext. It buffers args as a row or, if there are none, sends all rows.
func (s *copyIn) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	if len(args) == 0 {
		return s.flush(ctx)
	}
	if len(s.rows) == 0 {
		s.markSent = cmp.Or(s.conn.begun, s.conn.subtx).trackPending()
	}
	s.rows = append(s.rows, SQLArgs(args))
	return driver.RowsAffected(0), nil
}

// flush runs the entire COPY as one statement.
func (s *copyIn) flush(ctx context.Context) (driver.Result, error) {
	buffered := s.rows
	s.rows = nil
	if len(buffered) > 0 {
		s.markSent()
	}
	ctx, done := s.conn.supervise(ctx, &Statement{Query: s.query})
	var result driver.Result
	err := s.conn.run(ctx, s.query, nil, func(sub *Subtx, _ access) (err error) {
		result, err = sendCopy(ctx, sub.t.Conn, s.query, buffered)
		return err
	})
	done(err)
	return result, err
}

func sendCopy(ctx context.Context, tx gorm.ConnPool, query string, rows [][]any) (_ driver.Result, err error) {
	prepared, err := tx.PrepareContext(ctx, query)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, prepared.Close()) }()
	for _, row := range rows {
		if _, err := prepared.ExecContext(ctx, row...); err != nil {
			return nil, err
		}
	}
	return prepared.ExecContext(ctx)
}

// trackPending makes the handler fail unless resolve is called, or the work that s is doing now is rolled back.
func (s *Subtx) trackPending() (resolve func()) {
	t := s.t
	t.pendingWrites.Add(1)
	resolve = sync.OnceFunc(func() { t.pendingWrites.Add(-1) })
	s.OnRollback(resolve)
	return resolve
}
