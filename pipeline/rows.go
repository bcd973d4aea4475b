package pipeline

import (
	"database/sql/driver"
	"fmt"
	"io"
	"math"
	"reflect"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
)

// bufferedRows holds the result of a statement in a batch. All rows are read in advance, because the connection is busy
// until the whole batch has been read.
type bufferedRows struct {
	columns   []string
	types     []string
	modifiers []int64
	remaining [][]driver.Value
	affected  int64
}

// scanTypes lists the column types for which a batch returns the same values as pgx's database/sql driver, with the
// scan type that the driver reports. For other types, such as numeric and arrays, a batch receives the binary format
// instead of text.
var scanTypes = map[string]reflect.Type{
	"BOOL":        reflect.TypeFor[bool](),
	"BYTEA":       reflect.TypeFor[[]byte](),
	"INT2":        reflect.TypeFor[int16](),
	"INT4":        reflect.TypeFor[int32](),
	"INT8":        reflect.TypeFor[int64](),
	"FLOAT4":      reflect.TypeFor[float32](),
	"FLOAT8":      reflect.TypeFor[float64](),
	"DATE":        reflect.TypeFor[time.Time](),
	"TIMESTAMP":   reflect.TypeFor[time.Time](),
	"TIMESTAMPTZ": reflect.TypeFor[time.Time](),
	"JSON":        reflect.TypeFor[string](),
	"JSONB":       reflect.TypeFor[string](),
	"TEXT":        reflect.TypeFor[string](),
	"UUID":        reflect.TypeFor[string](),
	"VARCHAR":     reflect.TypeFor[string](),
}

// hasBatchableColumns reports whether a batch would return the same values as rows, which come from pgx's driver.
func hasBatchableColumns(rows driver.Rows) bool {
	for i := range rows.Columns() {
		typeName := rows.(driver.RowsColumnTypeDatabaseTypeName).ColumnTypeDatabaseTypeName(i)
		if scanTypes[typeName] == nil {
			return false
		}
	}
	return true
}

// readRows reads and decodes the next result of a batch.
func readRows(types *pgtype.Map, results pgx.BatchResults) (*bufferedRows, error) {
	rows, err := results.Query()
	if err != nil {
		return nil, err
	}
	defer rows.Close()

	buffered := &bufferedRows{}
	var codecs []pgtype.Codec
	fields := rows.FieldDescriptions()
	for _, field := range fields {
		dataType, ok := types.TypeForOID(field.DataTypeOID)
		if !ok {
			dataType = &pgtype.Type{Codec: pgtype.TextCodec{}}
		}
		codecs = append(codecs, dataType.Codec)
		buffered.columns = append(buffered.columns, field.Name)
		buffered.types = append(buffered.types, strings.ToUpper(dataType.Name))
		buffered.modifiers = append(buffered.modifiers, int64(field.TypeModifier))
	}
	for rows.Next() {
		rawValues := rows.RawValues()
		if len(rawValues) != len(fields) { // pgx checks this only when it decodes the row itself.
			return nil, fmt.Errorf("idempotency: the server sent %d values for %d columns", len(rawValues), len(fields))
		}
		row := make([]driver.Value, len(fields))
		for i, raw := range rawValues {
			row[i], err = codecs[i].DecodeDatabaseSQLValue(types, fields[i].DataTypeOID, fields[i].Format, raw)
			if err != nil {
				return nil, err
			}
		}
		buffered.remaining = append(buffered.remaining, row)
	}
	buffered.affected = rows.CommandTag().RowsAffected()
	return buffered, rows.Err()
}

// Columns implements driver.Rows.
func (r *bufferedRows) Columns() []string { return r.columns }

// ColumnTypeDatabaseTypeName implements driver.RowsColumnTypeDatabaseTypeName.
func (r *bufferedRows) ColumnTypeDatabaseTypeName(index int) string { return r.types[index] }

// ColumnTypeScanType implements driver.RowsColumnTypeScanType. GORM uses it to scan into maps.
func (r *bufferedRows) ColumnTypeScanType(index int) reflect.Type { return scanTypes[r.types[index]] }

// noModifier is the type modifier of a column that was declared without a length or a precision.
const noModifier = -1

// ColumnTypeLength implements driver.RowsColumnTypeLength.
func (r *bufferedRows) ColumnTypeLength(index int) (length int64, ok bool) {
	const headerSize = 4 // The modifier of a varchar includes it.
	switch r.types[index] {
	case "BYTEA", "TEXT", "VARCHAR":
		if r.modifiers[index] == noModifier {
			return math.MaxInt64, true
		}
		return r.modifiers[index] - headerSize, true
	}
	return 0, false
}

// ColumnTypePrecisionScale implements driver.RowsColumnTypePrecisionScale.
func (r *bufferedRows) ColumnTypePrecisionScale(index int) (precision, scale int64, ok bool) {
	const microsecondDigits = 6
	switch r.types[index] {
	case "TIMESTAMP", "TIMESTAMPTZ":
		if r.modifiers[index] == noModifier {
			return 0, microsecondDigits, true
		}
		return 0, r.modifiers[index], true
	}
	return 0, 0, false
}

// Close implements driver.Rows.
func (r *bufferedRows) Close() error { return nil }

// Next implements driver.Rows.
func (r *bufferedRows) Next(dest []driver.Value) error {
	if len(r.remaining) == 0 {
		return io.EOF
	}
	copy(dest, r.remaining[0])
	r.remaining = r.remaining[1:]
	return nil
}
