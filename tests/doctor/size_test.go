// These are the tests of package doctor that need every database driver. go mod tidy in an application downloads
// whatever the tests in a package's own directory import.
package doctor_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestInspectReportsTheSizeOfAnEmptyTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := testsql.Open(t, testdb.Of(t).DSN(t))
		if got, want := reportedSize(t, db), storedSize(t, db); got != want || got == 0 {
			t.Errorf("got %d bytes, want %d and more than 0", got, want)
		}
	})
}

// SQLite's size is estimated from a sample, and compared with the sum of the table's pages.
func TestInspectEstimatesTheSizeOnSQLite(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		keys          int
		responseBytes []int
	}{
		"small responses":              {keys: 1500, responseBytes: []int{40}},
		"one response per page":        {keys: 200, responseBytes: []int{2200}},
		"responses larger than a page": {keys: 100, responseBytes: []int{30_000}},
		"mixed responses":              {keys: 600, responseBytes: []int{10, 300, 900, 9000, 50}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				db := testsql.Open(t, testdb.Of(t).DSN(t))
				for i := range test.keys {
					id := fmt.Sprintf("evt_%.12x", sha256.Sum256(fmt.Append(nil, i)))
					response := bytes.Repeat([]byte("x"), test.responseBytes[i%len(test.responseBytes)])
					respond := func(tx *gorm.DB) error { return idempotency.RespondRaw(tx, 200, nil, response) }
					if _, err := idempotency.Do(db, "shop", id, nil, respond); err != nil {
						t.Fatal(err)
					}
				}
				got := reportedSize(t, db)
				want := storedSize(t, db)
				t.Logf("estimated %d bytes of %d", got, want)
				if got < want*80/100 || got > want*120/100 {
					t.Errorf("got %d bytes, want %d ± 20%%", got, want)
				}
			}, testdb.SQLite)
		})
	}
}

func reportedSize(t *testing.T, db *gorm.DB) int64 {
	t.Helper()
	report, err := doctor.Inspect(t.Context(), db)
	if err != nil {
		t.Fatal(err)
	}
	return report.Bytes
}

// storedSize returns the size that "idempotency stats" prints.
func storedSize(t *testing.T, db *gorm.DB) int64 {
	t.Helper()
	target, err := triage.Of(db)
	if err != nil {
		t.Fatal(err)
	}
	stats, err := target.Admin.Stats(t.Context(), store.StatsParams{MaxPages: 100, Retention: target.Retention})
	if err != nil {
		t.Fatal(err)
	}
	return stats.Bytes
}
