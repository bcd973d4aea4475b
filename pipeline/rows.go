package pipeline

import (
	"database/sql/driver"
	"fmt"
	"io"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"
)

// bufferedRows holds the result of one of the library's queries in a batch. All rows are read in advance, because the
// connection is busy until the whole batch has been read.
type bufferedRows struct {
	columns   []string
	remaining [][]driver.Value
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
	return buffered, rows.Err()
}

// Columns implements driver.Rows.
func (r *bufferedRows) Columns() []string { return r.columns }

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
