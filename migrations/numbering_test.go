package migrations

import (
	"strings"
	"testing"
	"time"
)

func TestExportedVersionsAreValidTimestamps(t *testing.T) {
	t.Parallel()
	now := time.Date(2027, time.January, 1, 9, 0, 1, 0, time.FixedZone("Tokyo", 9*60*60))
	newest := func(version int64) []gooseFile { return []gooseFile{{version: version, digits: 14}} }
	for name, test := range map[string]struct {
		existing []gooseFile
		want     string
	}{
		"an empty directory":               {existing: nil, want: "20261231235958 20261231235959 20270101000000"},
		"an old file":                      {existing: newest(20200101000000), want: "20261231235958 20261231235959 20270101000000"},
		"a file at second 59":              {existing: newest(20261231235959), want: "20270101000000 20270101000001 20270101000002"},
		"a file in the future":             {existing: newest(20270228235958), want: "20270228235959 20270301000000 20270301000001"},
		"a file at second 60":              {existing: newest(20270101073160), want: "20270101073201 20270101073202 20270101073203"},
		"an old file with an invalid date": {existing: newest(20260000000001), want: "20261231235958 20261231235959 20270101000000"},
	} {
		if got := strings.Join(nextVersions(test.existing, 3, now), " "); got != test.want {
			t.Errorf("%s: got %s, want %s", name, got, test.want)
		}
	}
}
