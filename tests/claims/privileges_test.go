package claims

import (
	"crypto/rand"
	"errors"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

// roleWithout creates a role that may use the tables, but not execute a function. open connects as that role.
func roleWithout(t *testing.T, function string) (admin *gorm.DB, role string, open func() *gorm.DB) {
	t.Helper()
	dsn := testdb.Of(t).DSN(t)
	admin = fixture.OpenDB(t, fixture.DBOptions{DSN: dsn})
	role = "role_" + strings.ToLower(rand.Text())
	fixture.MustExec(t, admin, "CREATE ROLE "+role)
	t.Cleanup(func() { fixture.MustExec(t, admin, "DROP OWNED BY "+role+"; DROP ROLE "+role) })
	fixture.MustExec(t, admin, "GRANT ALL ON SCHEMA public TO "+role)
	fixture.MustExec(t, admin, "GRANT ALL ON ALL TABLES IN SCHEMA public TO "+role)
	fixture.MustExec(t, admin, "GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO "+role)
	fixture.MustExec(t, admin, "REVOKE ALL ON FUNCTION "+function+" FROM PUBLIC")
	return admin, role, func() *gorm.DB {
		return withHangLimit(t, fixture.OpenDB(t, fixture.DBOptions{DSN: fixture.WithParameter(dsn, "role", role)}))
	}
}

// requirePrivilegesFinding returns the statement that doctor recommends.
func requirePrivilegesFinding(t *testing.T, db *gorm.DB, want doctor.Severity) (grant string) {
	t.Helper()
	report, err := doctor.Inspect(t.Context(), db)
	fixture.RequireNoError(t, err)
	if len(report.Findings) != 1 || report.Findings[0].Check != "privileges" || report.Findings[0].Severity != want {
		t.Fatalf("got %+v, want one %s finding about privileges", report.Findings, want)
	}
	_, grant, _ = strings.Cut(report.Findings[0].Remedy, "run: ")
	return grant
}

func TestCheckSchemaNoticesARevokedFunction(t *testing.T) {
	t.Parallel()
	for _, function := range []string{"pg_try_advisory_xact_lock(bigint)", "hashtextextended(text, bigint)", "convert_to(text, name)"} {
		admin, _, open := roleWithout(t, function)
		db := open()
		err := idempotency.CheckSchema(t.Context(), db)
		if !errors.Is(err, idempotency.ErrSchema) || !strings.Contains(err.Error(), function) {
			t.Errorf("got %v, want an ErrSchema that names %s", err, function)
		}

		fixture.MustExec(t, admin, requirePrivilegesFinding(t, db, doctor.Critical))
		fixture.AssertNoError(t, idempotency.CheckSchema(t.Context(), db))
		fixture.RequireProcessed(t, db, "e")
		fixture.RequireReplay(t, db, "e")
	}
}

func TestCheckSchemaAcceptsARoleThatDoesNotDeliver(t *testing.T) {
	t.Parallel()
	admin, role, open := roleWithout(t, "pg_try_advisory_xact_lock(bigint)")
	db := open()
	fixture.MustExec(t, admin, "REVOKE INSERT ON idempotency_keys FROM "+role)
	fixture.AssertNoError(t, idempotency.CheckSchema(t.Context(), db))
}

// A readiness probe must not take down a service that never calls Replay.
func TestOnlyDoctorReportsAFunctionThatOnlyReplayNeeds(t *testing.T) {
	t.Parallel()
	admin, _, open := roleWithout(t, "pg_try_advisory_xact_lock_shared(bigint)")
	db := open()
	fixture.AssertNoError(t, idempotency.CheckSchema(t.Context(), db))
	fixture.RequireProcessed(t, db, "e")

	fixture.MustExec(t, admin, requirePrivilegesFinding(t, db, doctor.Warning))
	_, err := idempotency.Replay(db, "s", "unknown", nil)
	fixture.AssertError(t, err, idempotency.ErrKeyNotFound)
}
