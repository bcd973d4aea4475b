package sharedtx

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
	"sync"
)

// rows are read from the connection one by one, until another statement needs the connection: then the rest is kept in
// memory.
type rows struct {
	part    *Subtx
	columns []*sql.ColumnType

	mu     sync.Mutex
	source *sql.Rows // nil once everything was read
	kept   [][]driver.Value
	values []any // of a row, for Scan
	failed error
	later  []resultSet // that follow the current one
	done   func(error) // called with the result of a streamed query; may be nil

	atRow   bool           // the source is at a row that is not kept
	current []driver.Value // the row that is being scanned, once that is kept
	wanted  []any          //nolint:unused // where it is scanned into, since Go 1.27
}

// resultSet is the result of a later statement in the same query.
type resultSet struct {
	columns []*sql.ColumnType
	rows    [][]driver.Value
}

func (r *rows) open(p *Subtx, source *sql.Rows) (err error) {
	r.part, r.source = p, source
	r.columns, err = source.ColumnTypes()
	return err
}

// keep reads the rest into memory, and reports what went wrong on the way.
func (r *rows) keep() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.atRow {
		r.current, r.atRow = make([]driver.Value, len(r.columns)), false
		r.scan(r.current)
	}
	for r.source != nil {
		row := make([]driver.Value, len(r.columns))
		if r.read(row) {
			r.kept = append(r.kept, row)
		}
	}
	return r.failed
}

// read reads a row from the connection, or notes the end.
func (r *rows) read(row []driver.Value) bool { return r.advance() && r.scan(row) }

// advance goes to the next row on the connection, or notes the end.
func (r *rows) advance() bool {
	if r.source.Next() {
		return true
	}
	r.end(r.keepLaterSets())
	return false
}

// keepLaterSets reads the remaining result sets into memory, so that the error of a later statement is not lost.
func (r *rows) keepLaterSets() error {
	for r.source.Err() == nil && r.source.NextResultSet() {
		columns, err := r.source.ColumnTypes()
		if err != nil {
			return err
		}
		set := resultSet{columns: columns}
		for r.source.Next() {
			row := make([]driver.Value, len(columns))
			if err := r.scanInto(row); err != nil {
				return err
			}
			set.rows = append(set.rows, row)
		}
		r.later = append(r.later, set)
	}
	return r.source.Err()
}

// HasNextResultSet implements driver.RowsNextResultSet.
func (r *rows) HasNextResultSet() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.later) > 0
}

// NextResultSet implements driver.RowsNextResultSet.
func (r *rows) NextResultSet() error {
	if err := r.keep(); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.later) == 0 {
		return io.EOF
	}
	r.columns = r.later[0].columns
	r.kept = r.later[0].rows
	r.later = r.later[1:]
	return nil
}

func (r *rows) scan(row []driver.Value) bool {
	if err := r.scanInto(row); err != nil {
		r.end(err)
		return false
	}
	return true
}

func (r *rows) scanInto(row []driver.Value) error {
	if len(r.values) != len(row) {
		r.values = make([]any, len(row))
	}
	for i := range row {
		r.values[i] = (*any)(&row[i])
	}
	return r.source.Scan(r.values...)
}

func (r *rows) end(err error) {
	r.failed = cmp.Or(err, r.source.Close())
	r.source = nil
	if r.done != nil {
		r.done(r.failed)
	}
}

// Next implements driver.Rows.
func (r *rows) Next(row []driver.Value) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case len(r.kept) > 0:
		copy(row, r.kept[0])
		r.kept[0], r.kept = nil, r.kept[1:]
		return nil
	case r.source != nil && r.read(row):
		return nil
	case r.failed != nil:
		return r.failed
	}
	return io.EOF
}

// Close implements driver.Rows. The server may have failed at a row that nobody has read: the transaction is aborted
// then.
func (r *rows) Close() (err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.source != nil {
		r.end(nil)
		err = r.failed
	}
	r.source, r.kept, r.atRow = nil, nil, false
	return err
}

// Columns implements driver.Rows. The methods below it are optional.
func (r *rows) Columns() []string {
	names := make([]string, len(r.columns))
	for i, column := range r.columns {
		names[i] = column.Name()
	}
	return names
}

func (r *rows) ColumnTypeDatabaseTypeName(i int) string      { return r.columns[i].DatabaseTypeName() }
func (r *rows) ColumnTypeLength(i int) (int64, bool)         { return r.columns[i].Length() }
func (r *rows) ColumnTypeNullable(i int) (nullable, ok bool) { return r.columns[i].Nullable() }
func (r *rows) ColumnTypePrecisionScale(i int) (precision, scale int64, ok bool) {
	return r.columns[i].DecimalSize()
}

func (r *rows) ColumnTypeScanType(i int) reflect.Type {
	if scanned := r.columns[i].ScanType(); scanned != nil {
		return scanned
	}
	return reflect.TypeFor[any]()
}
