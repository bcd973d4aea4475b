//go:build go1.27

package sharedtx

import (
	"database/sql"
	"database/sql/driver"
	"io"
)

// NextRow implements driver.RowsColumnScanner. By that, pgx reads arrays and ranges straight into the user's variables.
func (r *rows) NextRow() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.current, r.atRow = nil, false
	switch {
	case len(r.buffered) > 0:
		r.current, r.buffered = r.buffered[0], r.buffered[1:]
		return nil
	case r.source != nil && r.advance():
		r.atRow = true
		return nil
	case r.err != nil:
		return r.err
	}
	return io.EOF
}

// ScanColumn implements driver.RowsColumnScanner. The row is scanned as a whole, with its last column: the connection
// may be needed for another statement in between.
func (r *rows) ScanColumn(ctx driver.ScanContext, index int, dest any) error {
	if r.dests = append(r.dests[:index], dest); len(r.dests) < len(r.columns) {
		return nil
	}
	values, err := r.scanRow()
	for i, value := range values {
		if err == nil && value != nil {
			err = sql.ConvertAssign(ctx, r.dests[i], *value)
		}
	}
	return err
}

// scanRow returns the values that are not yet where they are wanted. A sql.Scanner may use the database itself, and
// must not be called with the connection taken.
func (r *rows) scanRow() ([]*driver.Value, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	values := make([]*driver.Value, len(r.dests))
	if !r.atRow {
		for i := range r.current {
			values[i] = &r.current[i]
		}
		return values, r.err
	}
	into := make([]any, len(r.dests))
	for i, dest := range r.dests {
		into[i] = dest
		if _, scanner := dest.(sql.Scanner); scanner {
			values[i] = new(driver.Value)
			into[i] = (*any)(values[i])
		}
	}
	return values, r.source.Scan(into...)
}
