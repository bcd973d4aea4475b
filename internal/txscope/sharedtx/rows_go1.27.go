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
	case len(r.kept) > 0:
		r.current, r.kept = r.kept[0], r.kept[1:]
		return nil
	case r.source != nil && r.advance():
		r.atRow = true
		return nil
	case r.failed != nil:
		return r.failed
	}
	return io.EOF
}

// ScanColumn implements driver.RowsColumnScanner. The row is scanned as a whole, with its last column: the connection
// may be needed for another statement in between.
func (r *rows) ScanColumn(ctx driver.ScanContext, index int, dest any) error {
	if r.wanted = append(r.wanted[:index], dest); len(r.wanted) < len(r.columns) {
		return nil
	}
	values, err := r.scanRow()
	for i, value := range values {
		if err == nil && value != nil {
			err = sql.ConvertAssign(ctx, r.wanted[i], *value)
		}
	}
	return err
}

// scanRow returns the values that are not yet where they are wanted. A sql.Scanner may use the database itself, and
// must not be called with the connection taken.
func (r *rows) scanRow() ([]*driver.Value, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	values := make([]*driver.Value, len(r.wanted))
	if !r.atRow {
		for i := range r.current {
			values[i] = &r.current[i]
		}
		return values, r.failed
	}
	into := make([]any, len(r.wanted))
	for i, dest := range r.wanted {
		into[i] = dest
		if _, scanner := dest.(sql.Scanner); scanner {
			values[i] = new(driver.Value)
			into[i] = (*any)(values[i])
		}
	}
	return values, r.source.Scan(into...)
}
