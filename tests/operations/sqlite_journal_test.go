package operations

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestUnsafeJournalModeIsNotBlamedOnTheTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, mode := range []string{"MEMORY", "OFF"} {
			db := fixture.OpenDB(t, fixture.DBOptions{DSN: strings.Replace(testdb.Of(t).DSN(t), "journal_mode(WAL)", "journal_mode("+mode+")", 1)})
			err := fixture.ViaDo(db, "e", fixture.MustNotRun(t))
			fixture.AssertError(t, err, idempotency.ErrSchema)
			if want := "idempotency: SQLite's journal_mode " + mode; err == nil || !strings.HasPrefix(err.Error(), want) {
				t.Errorf("got %v, want the prefix %q", err, want)
			}
		}
	}, testdb.SQLite)
}
