package sharedtx

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"
	"slices"
	"time"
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
		r.buffered[0] = nil // Let the garbage collector free the row.
		r.buffered = r.buffered[1:]
		return nil
	case r.source != nil && r.advance():
		r.atRow = true
		return nil
	}
	return r.endOfRows()
}

// Next implements driver.Rows. database/sql calls NextRow and ScanColumn instead.
func (r *rows) Next(row []driver.Value) error {
	if err := r.NextRow(); err != nil {
		return err
	}
	current, err := r.currentRow()
	copy(row, current)
	return err
}

// ScanColumn implements driver.RowsColumnScanner.
func (r *rows) ScanColumn(ctx driver.ScanContext, index int, dest any) error {
	if needsDriver(dest) {
		if isScanned, err := r.scanInDriver(index, dest); isScanned {
			return err
		}
	}
	row, err := r.currentRow()
	if err != nil {
		return err
	}
	return sql.ConvertAssign(ctx, dest, row[index]) // A sql.Scanner may use another handle, which needs r.mu.
}

// needsDriver reports whether dest may need a driver's own conversion. Types that database/sql converts in the same way, and
// each sql.Scanner, do not.
func needsDriver(dest any) bool {
	for t := reflect.TypeOf(dest); t != nil; t = t.Elem() {
		switch {
		case t.Implements(reflect.TypeFor[sql.Scanner]()):
			return false
		case t.Implements(reflect.TypeFor[bytesScanner]()):
			return true
		case t == reflect.TypeFor[[]byte](), t == reflect.TypeFor[sql.RawBytes](), t == reflect.TypeFor[time.Time]():
			return false
		case t.Kind() != reflect.Pointer || t.Name() != "": // A named pointer can point to itself.
			return slices.Contains([]reflect.Kind{reflect.Array, reflect.Map, reflect.Slice, reflect.Struct}, t.Kind())
		}
	}
	return false
}

// bytesScanner is pgtype.BytesScanner.
type bytesScanner interface{ ScanBytes(value []byte) error }

// scanInDriver has the driver scan one column of the current row, unless source has left that row.
func (r *rows) scanInDriver(index int, dest any) (isScanned bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.atRow {
		return false, nil
	}
	var discarded any
	dests := slices.Repeat([]any{&discarded}, len(r.columns))
	dests[index] = dest
	err = r.source.Scan(dests...)
	return true, cmp.Or(errors.Unwrap(err), err) // The caller adds the column's index and name again.
}

// currentRow returns the values of the current row, which stay valid when another statement uses the connection.
func (r *rows) currentRow() ([]driver.Value, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.current != nil {
		return r.current, nil
	}
	if !r.atRow { // The row could not be buffered.
		return nil, r.endOfRows()
	}
	row := make([]driver.Value, len(r.columns))
	if err := r.scanInto(row); err != nil {
		return nil, err
	}
	r.current = row
	return row, nil
}
