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
	subtx   *Subtx
	columns []*sql.ColumnType

	mu        sync.Mutex
	source    *sql.Rows // nil once everything was read
	buffered  [][]driver.Value
	scanArgs  []any // of a row, for Scan
	err       error
	laterSets []resultSet // that follow the current one
	done      func(error) // called with the result of a streamed query; may be nil

	atRow   bool           // the source is at a row that is not kept
	current []driver.Value // the row that is being scanned, once that is kept
	dests   []any          //nolint:unused // where it is scanned into, since Go 1.27
}

// resultSet is the result of a later statement in the same query.
type resultSet struct {
	columns []*sql.ColumnType
	rows    [][]driver.Value
}

func (r *rows) open(p *Subtx, source *sql.Rows) (err error) {
	r.subtx, r.source = p, source
	r.columns, err = source.ColumnTypes()
	return err
}

// bufferAll reads the rest into memory, and reports what went wrong on the way.
func (r *rows) bufferAll() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.atRow {
		r.current, r.atRow = make([]driver.Value, len(r.columns)), false
		r.scan(r.current)
	}
	for r.source != nil {
		row := make([]driver.Value, len(r.columns))
		if r.read(row) {
			r.buffered = append(r.buffered, row)
		}
	}
	return r.err
}

// read reads a row from the connection, or notes the end.
func (r *rows) read(row []driver.Value) bool { return r.advance() && r.scan(row) }

// advance goes to the next row on the connection, or notes the end.
func (r *rows) advance() bool {
	if r.source.Next() {
		return true
	}
	r.end(r.bufferLaterSets())
	return false
}

// bufferLaterSets reads the remaining result sets into memory, so that the error of a later statement is not lost.
func (r *rows) bufferLaterSets() error {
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
		r.laterSets = append(r.laterSets, set)
	}
	return r.source.Err()
}

// HasNextResultSet implements driver.RowsNextResultSet.
func (r *rows) HasNextResultSet() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.laterSets) > 0
}

// NextResultSet implements driver.RowsNextResultSet.
func (r *rows) NextResultSet() error {
	if err := r.bufferAll(); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.laterSets) == 0 {
		return io.EOF
	}
	r.columns = r.laterSets[0].columns
	r.buffered = r.laterSets[0].rows
	r.laterSets = r.laterSets[1:]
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
	if len(r.scanArgs) != len(row) {
		r.scanArgs = make([]any, len(row))
	}
	for i := range row {
		r.scanArgs[i] = (*any)(&row[i])
	}
	return r.source.Scan(r.scanArgs...)
}

func (r *rows) end(err error) {
	r.err = cmp.Or(err, r.source.Close())
	r.source = nil
	if r.done != nil {
		r.done(r.err)
	}
}

// Next implements driver.Rows.
func (r *rows) Next(row []driver.Value) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case len(r.buffered) > 0:
		copy(row, r.buffered[0])
		r.buffered[0], r.buffered = nil, r.buffered[1:]
		return nil
	case r.source != nil && r.read(row):
		return nil
	case r.err != nil:
		return r.err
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
		err = r.err
	}
	r.source, r.buffered, r.atRow = nil, nil, false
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
