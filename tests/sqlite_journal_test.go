package tests

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestUnsafeJournalModeIsNotBlamedOnTheTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, mode := range []string{"MEMORY", "OFF"} {
			db := openDB(t, dbOptions{dsn: strings.Replace(testdb.Of(t).DSN(t), "journal_mode(WAL)", "journal_mode("+mode+")", 1)})
			err := viaDo(db, "e", mustNotRun(t))
			assertError(t, err, idempotency.ErrSchema)
			if want := "idempotency: SQLite's journal_mode " + mode; err == nil || !strings.HasPrefix(err.Error(), want) {
				t.Errorf("got %v, want the prefix %q", err, want)
			}
		}
	}, testdb.SQLite)
}
