package mysql

import (
	"database/sql"
	"testing"
)

func TestInline(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		query string
		args  []any
		want  string // It is empty if the arguments must remain parameters.
	}{
		{query: "a = ? AND b = ?", args: []any{"?'\\", []byte{0, 0xff}}, want: "a = X'3f275c' AND b = X'00ff'"},
		{query: "(?, ?, ?)", args: []any{nil, int64(-5), ""}, want: "(NULL, -5, X'')"},
		{query: "(?, ?)", args: []any{"a", sql.NullString{}}},
		{query: "(?, ?)", args: []any{"a"}},
		{query: "SELECT 1"},
	} {
		got, ok := inline(test.query, test.args)
		if got != test.want || ok != (test.want != "") {
			t.Errorf("inline(%q, %v): got %q, %t, want %q", test.query, test.args, got, ok, test.want)
		}
	}
}
