package pipeline

import (
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

func TestRowMustHaveOneValuePerColumn(t *testing.T) {
	t.Parallel()
	for count, wantError := range map[int]bool{0: true, 1: false, 2: true} {
		_, err := readRows(pgtype.NewMap(), fakeResults{rows: &singleRow{values: make([][]byte, count)}})
		if (err != nil) != wantError {
			t.Errorf("%d values for one column: got error %v, want an error: %t", count, err, wantError)
		}
	}
}

type fakeResults struct {
	pgx.BatchResults
	rows pgx.Rows
}

func (r fakeResults) Query() (pgx.Rows, error) { return r.rows, nil }

// singleRow declares one column, regardless of its values. A real server never does that.
type singleRow struct {
	pgx.Rows
	values [][]byte
	reads  int
}

func (r *singleRow) Next() bool {
	r.reads++
	return r.reads == 1
}

func (*singleRow) FieldDescriptions() []pgconn.FieldDescription {
	return []pgconn.FieldDescription{{DataTypeOID: pgtype.TextOID}}
}

func (r *singleRow) RawValues() [][]byte { return r.values }
func (*singleRow) Err() error            { return nil }
func (*singleRow) Close()                {}
