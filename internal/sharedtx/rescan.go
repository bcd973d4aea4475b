package sharedtx

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"reflect"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// This file has the server return buffered values again, so that the driver can scan them: see store.ColumnScanner.

// rescanRows limits the values of one such query.
const rescanRows = 1000

// rescanned replaces a buffered value that was scanned before the application reached its row.
type rescanned struct {
	original driver.Value
	// dest is a pointer to the result.
	dest any
	err  error
}

// moveTo stores the result in dest, unless a scan into dest could have another result.
func (v rescanned) moveTo(dest any) bool {
	fits := reflect.TypeOf(v.dest) == reflect.TypeOf(dest) && isLikeNew(dest)
	if fits {
		reflect.ValueOf(dest).Elem().Set(reflect.ValueOf(v.dest).Elem())
	}
	return fits
}

// scanBuffered has the driver scan a column of the current row, which the connection has left.
func (r *rows) scanBuffered(row []driver.Value, index int, dest any) error {
	t := r.subtx.t
	if err := t.lock(r.ctx); err != nil { // This buffers the remaining rows.
		return err
	}
	defer t.unlock()
	var scanErr error
	err := t.runStatement(r.ctx, r.subtx, "", readAccess, func() (err error) {
		scanErr, err = r.rescan(row, index, dest)
		return err
	})
	return cmp.Or(err, scanErr)
}

// isLikeNew reports whether a scan into dest has the same result as one into a new variable. A pointer is replaced, but a struct
// may say where the value belongs.
func isLikeNew(dest any) bool {
	variable := reflect.ValueOf(dest)
	if variable.Kind() != reflect.Pointer || variable.IsNil() {
		return false
	}
	return variable.Elem().Kind() == reflect.Pointer || variable.Elem().IsZero()
}

// rescan scans a column of the current row into dest. If it can, it also scans the following rows, which saves their round
// trips. It requires the connection lock.
func (r *rows) rescan(current []driver.Value, index int, dest any) (scanErr, err error) {
	values := []driver.Value{current[index]}
	for _, row := range r.buffered {
		if _, isAhead := row[index].(rescanned); isAhead || len(values) == rescanRows || !isLikeNew(dest) {
			break
		}
		values = append(values, row[index])
	}
	query, arg, err := r.subtx.t.Traits.ColumnScanner.EchoQuery(r.columns[index], values)
	if err != nil {
		return nil, err
	}

	position := 0
	scan := func(result *sql.Rows) error {
		if position == 0 {
			scanErr = columnError(result.Scan(dest))
		} else {
			row := r.buffered[position-1]
			variable := reflect.New(reflect.TypeOf(dest).Elem()).Interface()
			row[index] = rescanned{original: row[index], dest: variable, err: columnError(result.Scan(variable))}
		}
		position++
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(r.ctx), internalTimeout)
	defer cancel()
	_, err = store.ScanRows(ctx, r.subtx.t.Conn, scan, query, arg)
	return scanErr, err
}

// columnError removes the column's index and name from an error of Scan, because database/sql adds them again.
func columnError(err error) error { return cmp.Or(errors.Unwrap(err), err) }
