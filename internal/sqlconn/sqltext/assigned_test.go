package sqltext

import (
	"slices"
	"testing"
)

func TestAssignedParameters(t *testing.T) {
	t.Parallel()
	for query, want := range map[string][]int{
		`UPDATE "t" SET "a"=$1,"b"=$2 WHERE "id" = $3`:        {0, 1},
		"UPDATE t SET a = a + ?, b = ? + b, c = '?', d = ?":   {2},
		"UPDATE t JOIN u ON u.id = ? SET a = IF(b = ?, 1, 2)": nil,
		"UPDATE t SET a = $12 FROM u JOIN v ON v.id = $1, w":  {11},
		"INSERT INTO t SET a = ?":                             nil,
	} {
		if got := AssignedParameters(query); !slices.Equal(got, want) {
			t.Errorf("%s: got %v, want %v", query, got, want)
		}
	}
}
