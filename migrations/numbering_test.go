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
		"an empty directory":      {nil, "20261231235958 20261231235959 20270101000000"},
		"an old file":             {newest(20200101000000), "20261231235958 20261231235959 20270101000000"},
		"a file of second 59":     {newest(20261231235959), "20270101000000 20270101000001 20270101000002"},
		"a file in the future":    {newest(20270228235958), "20270228235959 20270301000000 20270301000001"},
		"a file of second 60":     {newest(20270101073160), "20270101073201 20270101073202 20270101073203"},
		"an old file with no day": {newest(20260000000001), "20261231235958 20261231235959 20270101000000"},
	} {
		if got := strings.Join(nextVersions(test.existing, 3, now), " "); got != test.want {
			t.Errorf("%s: got %s, want %s", name, got, test.want)
		}
	}
}
