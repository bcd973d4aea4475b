package sharedtx

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
	"sync"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// rows streams a result from the connection. When another statement needs the connection, the remaining rows are
// buffered in memory.
type rows struct {
	// ctx is the application's context.
	ctx     context.Context
	subtx   *Subtx
	target  store.QueryTarget
	columns []*sql.ColumnType
	// write is set if the query may write or lock rows, and its result exceeds readAheadBytes.
	write *streamedWrite

	mu sync.Mutex
	// source is the underlying result. It is nil once it has been read completely or closed.
	source *sql.Rows
	// buffered holds the rows that have been read from source but not returned yet.
	buffered [][]driver.Value
	// laterSets holds the result sets that follow the current one.
	laterSets []resultSet
	// scanArgs is reused for each call to source.Scan.
	scanArgs []any
	// err is the error that ended source, if any.
	err error
	// done is called with the result of a streamed read. It may be nil.
	done func(error)
	// atRow reports that source is positioned on the current row.
	atRow bool
	// current is the current row once it has been copied from source.
	current []driver.Value
}

// resultSet is the result of a later statement in the same query.
type resultSet struct {
	columns []*sql.ColumnType
	rows    [][]driver.Value
}

// open sends the query. It requires the connection lock.
func (r *rows) open(ctx context.Context, sub *Subtx, query string, args []any) (err error) {
	r.subtx = sub
	r.target, err = sub.targetOf(ctx, query, args)
	if err != nil {
		return err
	}
	r.source, err = r.target.Conn.QueryContext(ctx, query, args...) //nolint:rowserrcheck // bufferLaterSets does.
	if err != nil {
		return r.target.Finish(err)
	}
	r.columns, err = r.source.ColumnTypes()
	return err
}

// readAheadBytes is how much of a write's result is buffered before the query returns. Most results are smaller, so
// their query has succeeded or failed by then, and no longer depends on its context or on the connection.
const readAheadBytes = 64 << 10

// readAhead buffers the first rows. It returns false if that has ended the result.
func (r *rows) readAhead() bool {
	for size := 0; size < readAheadBytes; {
		row := make([]driver.Value, len(r.columns))
		if !r.read(row) {
			return false
		}
		r.buffered = append(r.buffered, row)
		size += sizeOf(row)
	}
	return true
}

// sizeOf returns the approximate memory that a buffered row uses.
func sizeOf(row []driver.Value) int {
	const overhead = 24 // A slice header, or an interface with a number.
	size := overhead * (1 + len(row))
	for _, value := range row {
		switch value := value.(type) {
		case string:
			size += len(value)
		case []byte:
			size += len(value)
		}
	}
	return size
}

// bufferAll frees the connection for another statement, and requires the connection lock. It finishes a write. For a
// read, it returns the error that the transaction must recover from.
func (r *rows) bufferAll() error {
	err := r.bufferRemaining()
	if r.write == nil {
		return err
	}
	r.write.finish(err)
	return nil
}

// bufferRemaining reads the remaining rows into memory, and returns the result's error.
func (r *rows) bufferRemaining() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.atRow && r.current == nil {
		row := make([]driver.Value, len(r.columns))
		if r.scan(row) {
			r.current = row
		}
	}
	r.atRow = false
	for r.source != nil {
		row := make([]driver.Value, len(r.columns))
		if r.read(row) {
			r.buffered = append(r.buffered, row)
		}
	}
	return r.err
}

// read reads the next row from source. It returns false if the result has ended.
func (r *rows) read(row []driver.Value) bool { return r.advance() && r.scan(row) }

// advance moves source to its next row. If there is none, it ends the result and returns false.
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
	if err := r.bufferRemaining(); err != nil {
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

// scan copies the current row of source into row. On an error, it ends the result and returns false.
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

// end closes source and records the result's error.
func (r *rows) end(err error) {
	r.err = r.subtx.explainReadOnly(r.target.Finish(cmp.Or(err, r.source.Close())))
	r.source = nil
	if r.done != nil {
		r.done(r.err)
	}
	if r.write == nil {
		return
	}
	r.write.end(r.subtx, r.err)
	if r.err != nil {
		r.buffered = nil // These rows describe work that is rolled back.
	}
}

// endOfRows returns the error that ends the application's loop over the rows. It requires r.mu.
func (r *rows) endOfRows() error {
	if r.err == nil {
		return io.EOF
	}
	if r.write != nil {
		r.write.errorReturned()
	}
	return r.err
}

// Close implements driver.Rows. It returns an error if the query failed at a row that was never read, because that
// aborts the transaction. database/sql also calls it when Next has returned an error.
func (r *rows) Close() error {
	// At the deadline, database/sql closes the rows and gives the application an error, even if all of them are buffered.
	reportDeadline(r.ctx, r.subtx.Owner)
	if r.write == nil {
		return r.closeRead()
	}
	err := r.closeWrite()
	if err != nil {
		r.write.closeFailed(r.subtx.t)
	}
	return err
}

func (r *rows) closeRead() (err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.source != nil {
		r.end(nil)
		err = r.err
	}
	r.buffered = nil
	r.atRow = false
	return err
}

// closeWrite discards the remaining rows one by one, because SQLite stops a statement whose rows are closed.
func (r *rows) closeWrite() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	for r.source != nil {
		r.advance()
	}
	r.buffered = nil
	r.atRow = false
	return r.err
}

// Columns implements driver.Rows. The ColumnType methods below implement its optional interfaces.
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
	if scanType := r.columns[i].ScanType(); scanType != nil {
		return scanType
	}
	return reflect.TypeFor[any]()
}
