//go:build exhaustive

package admintest

import (
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// SQLite does not count the rows that a query reads, so this test checks the plan of the query that found the key.
func TestOldestKeyOnSQLiteReadsFewOtherKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		f := openAdmin(t, testdb.Of(t).DSN(t))
		f.noError(f.db.Exec("DROP INDEX idx_idempotency_keys_expires_at").Error) // to save time
		insert := func(source string, count, hoursAgo int) {
			f.noError(f.db.Exec(`WITH RECURSIVE n(i) AS (SELECT 1000000 UNION ALL SELECT i + 1 FROM n LIMIT ?)
INSERT INTO idempotency_keys (source, event_id, payload_digest, claimed_at) SELECT ?, i, '', ? FROM n`,
				count, source, time.Now().UTC().Add(time.Duration(-hoursAgo)*time.Hour).Format(time.DateTime)).Error)
		}
		insert("longer", 20_000, 9)
		insert("busy", 200_001, 8)
		insert("late", 200_001, 7)
		insert("huge", 1_000_001, 6)

		for source, want := range map[string]struct {
			age  time.Duration
			plan string
		}{
			"busy": {age: 8 * time.Hour, plan: "idx_idempotency_keys_claimed_at (claimed_at<?)"},
			"late": {age: 7 * time.Hour, plan: "(source=?)"},
			"huge": {age: 6 * time.Hour, plan: "SCAN idempotency_keys USING INDEX idx_idempotency_keys_claimed_at"},
		} {
			var age time.Duration
			steps := f.planSteps(func(admin store.Admin) (err error) {
				age, err = admin.OldestKeyAge(t.Context(), source)
				return err
			})
			last := steps[len(steps)-1]
			if age.Round(time.Hour) != want.age || !strings.HasSuffix(last, want.plan) {
				t.Errorf("%s: got %v from %q, want %v from %q", source, age, last, want.age, want.plan)
			}
		}
	}, testdb.SQLite)
}
