package sharedtx

import (
	"database/sql"
	"database/sql/driver"
)

// NextRow implements driver.RowsColumnScanner. That interface lets pgx scan arrays and ranges directly into the
// caller's variables.
func (r *rows) NextRow() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.current = nil
	r.atRow = false
	switch {
	case len(r.buffered) > 0:
		r.current = r.buffered[0]
		r.buffered = r.buffered[1:]
		return nil
	case r.source != nil && r.advance():
		r.atRow = true
		return nil
	}
	return r.endOfRows()
}

// ScanColumn implements driver.RowsColumnScanner. It collects the destinations and scans the whole row when it is called
// for the last column, because another statement may need the connection between two calls.
func (r *rows) ScanColumn(ctx driver.ScanContext, index int, dest any) error {
	r.dests = append(r.dests[:index], dest)
	if len(r.dests) < len(r.columns) {
		return nil
	}
	unassigned, err := r.scanRow()
	if err != nil {
		return err
	}
	for i, value := range unassigned {
		if value == nil {
			continue
		}
		if err := sql.ConvertAssign(ctx, r.dests[i], *value); err != nil {
			return err
		}
	}
	return nil
}

// scanRow scans the current row into dests where it can. It returns the values that the caller must still assign, with
// nil for the other columns. A sql.Scanner is always left to the caller: it may use the database itself, so it must not
// run while the connection is in use. So is sql.RawBytes, which would refer to memory that buffering overwrites.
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
	scanArgs := make([]any, len(r.dests))
	for i, dest := range r.dests {
		scanArgs[i] = dest
		switch dest.(type) {
		case sql.Scanner, *sql.RawBytes:
			values[i] = new(driver.Value)
			scanArgs[i] = (*any)(values[i])
		}
	}
	return values, r.source.Scan(scanArgs...)
}
