package doctor_test

import (
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
)

// MySQL computes some columns of information_schema from literals, whose collation can conflict with the connection's.
func TestCatalogIsReadWithAnyCollation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, collation := range []string{"utf8_unicode_ci", "utf8_bin", "utf8mb4_unicode_ci", "latin1_swedish_ci", "binary"} {
			t.Run(collation, func(t *testing.T) {
				t.Parallel()
				dsn := mysqlserver.DSN(t) + "&collation=" + collation
				db := testsql.Open(t, dsn)
				if err := migrations.Up(t.Context(), poolOf(t, db), migrations.WithInbox()); err != nil {
					t.Fatal(err)
				}
				if err := migrations.Validate(t.Context(), poolOf(t, db), migrations.WithInbox()); err != nil {
					t.Error(err)
				}
				wantStates(t, inspect(t, db).Backlog, doctor.TableReadable, doctor.TableReadable)

				expired := testsql.Key{Source: "s", EventID: "e", ClaimedAt: time.Now().Add(-time.Hour), Retention: time.Minute}
				testsql.Exec(t, dsn, testsql.InsertKeys(t, expired))
				sweeper, err := idempotency.NewSweeper(db, idempotency.SweeperConfig{})
				if err != nil {
					t.Fatal(err)
				}
				if report, err := sweeper.Sweep(t.Context()); err != nil || report.Deleted != 1 {
					t.Errorf("Sweep: got %+v, %v; want one deleted key", report, err)
				}
			})
		}
	}, testdb.MySQL)
}
