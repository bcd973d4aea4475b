package sharedtx

import (
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/hex"
	"encoding/json"
	"errors"
	"reflect"
	"strings"
	"unicode"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// pgx scans arrays, JSON and many other types directly into a variable, but only from the row that the connection is reading. This
// package must not import pgx. To scan buffered values, it therefore has the server return them again.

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
	typeName := strings.ToLower(r.columns[index].DatabaseTypeName())
	texts := []*string{textOf(current[index], typeName)}
	for _, row := range r.buffered {
		if _, isAhead := row[index].(rescanned); isAhead || len(texts) == rescanRows || !isLikeNew(dest) {
			break
		}
		texts = append(texts, textOf(row[index], typeName))
	}
	values, err := json.Marshal(texts)
	if err != nil {
		return nil, err
	}
	if unicode.IsDigit(rune(typeName[0])) {
		typeName = "refcursor" // pgx numbers the types that it does not know, and treats them alike. This one accepts any text.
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
	query := "SELECT value::" + strings.ReplaceAll(store.QuoteName(typeName), ".", `"."`) + " FROM pg_catalog.json_array_elements_text($1::text::json)"
	_, err = store.ScanRows(ctx, r.subtx.t.Conn, scan, query, string(values))
	return scanErr, err
}

// textOf returns a value in PostgreSQL's text format, or nil for NULL.
func textOf(value driver.Value, typeName string) *string {
	if data, isBytes := value.([]byte); isBytes && typeName == "bytea" {
		return new(`\x` + hex.EncodeToString(data))
	}
	var text *string
	_ = sql.ConvertAssign(driver.ScanContext{}, &text, value) // This accepts every driver.Value.
	return text
}

// columnError removes the column's index and name from an error of Scan, because database/sql adds them again.
func columnError(err error) error { return cmp.Or(errors.Unwrap(err), err) }
