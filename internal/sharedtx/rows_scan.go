package sharedtx

import (
	"database/sql"
	"database/sql/driver"
	"slices"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// scanningRows implements driver.RowsColumnScanner, which lets the underlying driver scan directly into the caller's variables.
// Only a database with a store.ColumnScanner uses it, because database/sql then keeps the rows locked during a Scanner.
type scanningRows struct{ *rows }

// NextRow moves to the next row.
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

// Next implements driver.Rows.
func (r *rows) Next(row []driver.Value) error {
	if err := r.NextRow(); err != nil {
		return err
	}
	current, err := r.currentRow()
	copy(row, current)
	return err
}

// ScanColumn implements driver.RowsColumnScanner.
func (r scanningRows) ScanColumn(ctx driver.ScanContext, index int, dest any) error {
	r.subtx.t.converting.Add(1)
	defer r.subtx.t.converting.Add(-1)
	by := r.subtx.t.Traits.ColumnScanner.ConverterOf(dest)
	if by != store.DatabaseSQL {
		if isScanned, err := r.scanInDriver(index, dest); isScanned {
			return err
		}
	}
	row, err := r.currentRow()
	if err != nil {
		return err
	}
	if ahead, isAhead := row[index].(rescanned); isAhead {
		row[index] = ahead.original
		if ahead.moveTo(dest) {
			return ahead.err
		}
	}
	canRescan := by != store.DatabaseSQL && r.columns[index].DatabaseTypeName() != ""
	if by != store.DriverOnly || !canRescan {
		if err := sql.ConvertAssign(ctx, dest, row[index]); err == nil || !canRescan {
			return err
		}
	}
	return r.scanBuffered(row, index, dest)
}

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
	return true, columnError(r.source.Scan(dests...))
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
