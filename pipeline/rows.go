package pipeline

import (
	"database/sql/driver"
	"io"
	"reflect"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
)

// rows are those of a statement that travelled with others: all of them have been read, since the connection is not
// free for anything else before.
type rows struct {
	columns  []string
	types    []string
	left     [][]driver.Value
	affected int64
}

// scanTypes are the types of which a batch returns what pgx gives database/sql, and what it says they can be scanned
// into. Of numbers with any precision, arrays and others a batch has the server's binary form, and not its text.
var scanTypes = map[string]reflect.Type{
	"BOOL": reflect.TypeFor[bool](), "BYTEA": reflect.TypeFor[[]byte](),
	"INT2": reflect.TypeFor[int16](), "INT4": reflect.TypeFor[int32](), "INT8": reflect.TypeFor[int64](),
	"FLOAT4": reflect.TypeFor[float32](), "FLOAT8": reflect.TypeFor[float64](),
	"DATE": reflect.TypeFor[time.Time](), "TIMESTAMP": reflect.TypeFor[time.Time](), "TIMESTAMPTZ": reflect.TypeFor[time.Time](),
	"JSON": reflect.TypeFor[string](), "JSONB": reflect.TypeFor[string](), "TEXT": reflect.TypeFor[string](),
	"UUID": reflect.TypeFor[string](), "VARCHAR": reflect.TypeFor[string](),
}

// readable reports whether rows of pgx's own would be the same from a batch.
func readable(found driver.Rows) bool {
	for i := range found.Columns() {
		if scanTypes[found.(driver.RowsColumnTypeDatabaseTypeName).ColumnTypeDatabaseTypeName(i)] == nil {
			return false
		}
	}
	return true
}

func readAll(types *pgtype.Map, results pgx.BatchResults) (*rows, error) {
	answer, err := results.Query()
	if err != nil {
		return nil, err
	}
	defer answer.Close()
	read := &rows{}
	var codecs []pgtype.Codec
	fields := answer.FieldDescriptions()
	for _, field := range fields {
		known, ok := types.TypeForOID(field.DataTypeOID)
		if !ok {
			known = &pgtype.Type{Codec: pgtype.TextCodec{}}
		}
		codecs = append(codecs, known.Codec)
		read.columns, read.types = append(read.columns, field.Name), append(read.types, strings.ToUpper(known.Name))
	}
	for answer.Next() {
		row := make([]driver.Value, len(fields))
		for i, raw := range answer.RawValues() {
			if row[i], err = codecs[i].DecodeDatabaseSQLValue(types, fields[i].DataTypeOID, fields[i].Format, raw); err != nil {
				return nil, err
			}
		}
		read.left = append(read.left, row)
	}
	read.affected = answer.CommandTag().RowsAffected()
	return read, answer.Err()
}

// Columns implements driver.Rows.
func (r *rows) Columns() []string { return r.columns }

// ColumnTypeDatabaseTypeName implements driver.RowsColumnTypeDatabaseTypeName.
func (r *rows) ColumnTypeDatabaseTypeName(index int) string { return r.types[index] }

// ColumnTypeScanType implements driver.RowsColumnTypeScanType, by which GORM fills maps.
func (r *rows) ColumnTypeScanType(index int) reflect.Type { return scanTypes[r.types[index]] }

// Close implements driver.Rows.
func (r *rows) Close() error { return nil }

// Next implements driver.Rows.
func (r *rows) Next(into []driver.Value) error {
	if len(r.left) == 0 {
		return io.EOF
	}
	copy(into, r.left[0])
	r.left = r.left[1:]
	return nil
}
