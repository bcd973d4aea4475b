package doctor_test

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/doctor"
	"github.com/gorm-idempotency/idempotency/internal/testrig/backlogtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/migrations"
)

const alterInbox = "ALTER TABLE idempotency_keys_inbox "

// damage has the statements that cause a finding, by database.
type damage struct {
	check string
	sql   map[string]string
}

func everywhere(statement string) map[string]string {
	return map[string]string{"postgres": statement, "mysql": statement, "sqlite": statement}
}

func only(database, statement string) map[string]string {
	return map[string]string{database: statement}
}

func dropIndex(suffix, table string) map[string]string {
	statements := everywhere("DROP INDEX idx_idempotency_keys_" + suffix)
	statements["mysql"] += " ON " + table
	return statements
}

func hideIndex(name, table string) map[string]string {
	return only("mysql", "ALTER TABLE "+table+" ALTER INDEX "+name+" /*!80000 INVISIBLE*/ /*M! IGNORED*/")
}

var damages = map[string]damage{
	"keys column":           {"schema", everywhere("ALTER TABLE idempotency_keys RENAME COLUMN response_status TO other")},
	"keys index":            {"missing-index", dropIndex("expires_at", "idempotency_keys")},
	"hidden keys index":     {"missing-index", hideIndex("idx_idempotency_keys_claimed_at", "idempotency_keys")},
	"failures index":        {"failures-index", dropIndex("failed_at", "idempotency_keys_failures")},
	"hidden failures index": {"failures-index", hideIndex("idx_idempotency_keys_failed_at", "idempotency_keys_failures")},
	"partial failures index": {"failures-index", only("sqlite",
		"DROP INDEX idx_idempotency_keys_failed_at; CREATE INDEX few ON idempotency_keys_failures (last_at) WHERE times > 5")},
	"inbox indexes": {"inbox-index", map[string]string{
		"postgres": "DROP INDEX idx_idempotency_keys_inbox_due, idx_idempotency_keys_inbox_dead",
		"sqlite":   "DROP INDEX idx_idempotency_keys_inbox_due; DROP INDEX idx_idempotency_keys_inbox_dead",
		"mysql":    alterInbox + "DROP INDEX dead",
	}},
	"poll index":        {"inbox-schema", only("mysql", alterInbox+"DROP INDEX due")},
	"hidden poll index": {"inbox-schema", hideIndex("due", "idempotency_keys_inbox")},
	"inbox columns":     {"inbox-schema", everywhere(alterInbox + "DROP COLUMN pauses; " + alterInbox + "DROP COLUMN header")},
	"unique index":      {"inbox-schema", everywhere("CREATE UNIQUE INDEX extra ON idempotency_keys_inbox (body_hash)")},
	"column type": {"inbox-schema", map[string]string{
		"postgres": alterInbox + "ALTER received_at TYPE timestamptz(0)",
		"mysql":    alterInbox + "MODIFY body BLOB NOT NULL",
	}},
	"unlogged": {"inbox-schema", only("postgres", alterInbox+"SET UNLOGGED")},
	"view":     {"inbox-schema", everywhere(alterInbox + "RENAME TO other; CREATE VIEW idempotency_keys_inbox AS SELECT * FROM other")},
	"rule":     {"inbox-schema", only("postgres", "CREATE RULE skip AS ON INSERT TO idempotency_keys_inbox DO INSTEAD NOTHING")},
	"trigger": {"inbox-schema", only("postgres",
		"CREATE TRIGGER skip BEFORE INSERT ON idempotency_keys_inbox FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()")},
	"other schema": {"inbox-schema", only("postgres", "CREATE SCHEMA other; "+alterInbox+"SET SCHEMA other")},
}

func TestDoctorAndValidateAgree(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t)
		for name, damage := range damages {
			statements, applies := damage.sql[database.Name]
			if !applies {
				continue
			}
			t.Run(name, func(t *testing.T) {
				d := backlogtest.New(t)
				db := d.DB
				if database.Has(testdb.PostgreSQL) {
					db = testsql.Open(t, d.DSN+"&search_path=public,other")
				}
				wantAgreement(t, db)
				d.Exec(statements)
				wantAgreement(t, db, damage.check)
			})
		}
	})
}

func TestDoctorReportsTheKeysAndTheInboxTogether(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.Exec("DROP TABLE idempotency_keys; " + alterInbox + "DROP COLUMN pauses")
		wantChecks(t, d.DB, "schema", "inbox-schema")
	})
}

func TestRemediesRestoreTheIndexes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.Exec(damages["failures index"].sql[d.DB.Name()])
		d.Exec(damages["inbox indexes"].sql[d.DB.Name()])
		for _, finding := range wantChecks(t, d.DB, "failures-index", "inbox-index") {
			_, statements, _ := strings.Cut(finding.Remedy, ": ")
			for statement := range strings.SplitSeq(statements, "; ") {
				d.Exec(statement)
			}
		}
		wantAgreement(t, d.DB)
	})
}

func TestDoctorAndValidateAgreeOnRowLevelSecurity(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		reader := testsql.Open(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_failures", "idempotency_keys_inbox"))
		d.Exec(alterInbox + "ENABLE ROW LEVEL SECURITY")
		wantAgreement(t, reader, "inbox-schema")
		d.Exec("CREATE POLICY all_rows ON idempotency_keys_inbox USING (true)")
		wantAgreement(t, reader)
	}, testdb.PostgreSQL)
}

func TestDoctorAndValidateAgreeOnCitus(t *testing.T) {
	t.Parallel()
	database := testdb.Citus(t)
	wantChecks(t, testsql.Open(t, database.DSN(t)))

	dsn := database.InboxDSN(t)
	db := testsql.Open(t, dsn)
	findings := wantAgreement(t, db, "inbox-distribution")
	testsql.Exec(t, dsn, strings.TrimPrefix(findings[0].Remedy, "Run: "))
	wantAgreement(t, db)
	testsql.Exec(t, dsn, "DROP INDEX idx_idempotency_keys_inbox_due")
	wantAgreement(t, db, "inbox-index")
	testsql.Exec(t, dsn, alterInbox+"DROP COLUMN pauses")
	wantAgreement(t, db, "inbox-schema")
}

func TestForbiddenTablesHaveNoOtherFindings(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.Exec(damages["failures index"].sql[d.DB.Name()])
		d.Exec(alterInbox + "DROP COLUMN pauses")
		wantChecks(t, testsql.Open(t, d.DSNOfReader("idempotency_keys")), "failures-table", "inbox-table")
	}, testdb.Server)
}

func TestForbiddenFailuresTableIsAFinding(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		reader := testsql.Open(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_inbox"))
		finding := wantChecks(t, reader, "failures-table")[0]
		if finding.Severity != doctor.Warning || !strings.Contains(finding.Message, "denied") {
			t.Errorf("got %+v, want a warning with its cause", finding)
		}
		wantChecks(t, testsql.Open(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_inbox", "idempotency_keys_failures")))
	}, testdb.Server)
}

// A monitoring role may be denied the payloads. MySQL then omits their columns from the catalog.
func TestForbiddenColumnsAreNotMissing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		dsn := d.DSNOfReader("idempotency_keys", "idempotency_keys_failures")
		user, _, _ := strings.Cut(dsn, "@")
		d.Exec("GRANT SELECT (event_id, source, body_hash, run_at) ON idempotency_keys_inbox TO " + user + "@localhost")
		wantChecks(t, testsql.Open(t, dsn), "inbox-table") // The counts need more columns.
	}, testdb.MySQL)
}

func TestApplicationsOwnTablesHaveNoFindings(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.WithoutInbox(t)
		d.Exec("DROP TABLE idempotency_keys_failures; CREATE TABLE idempotency_keys_failures (source text)")
		d.Exec("CREATE TABLE idempotency_keys_inbox (source text)")
		wantChecks(t, d.DB)
	})
}

func TestTenantIsHealthyOnceItSharesNoTable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		d.Exec("CREATE SCHEMA acme")
		tenant := testsql.Open(t, d.DSN+"&search_path=acme,public")
		wantChecks(t, tenant, "schema") // It would share the keys in public.
		perTenant := migrations.WithSchemaPerTenant()
		if err := migrations.Up(t.Context(), poolOf(t, tenant), perTenant); !errors.Is(err, idempotency.ErrSchema) {
			t.Errorf("got %v, want ErrSchema for the shared inbox", err)
		}
		wantChecks(t, tenant, "schema")
		if err := migrations.Up(t.Context(), poolOf(t, tenant), perTenant, migrations.WithInbox()); err != nil {
			t.Fatal(err)
		}
		wantChecks(t, tenant)
	}, testdb.PostgreSQL)
}

func TestLockedInboxTableIsReportedAsUnreadable(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		d := backlogtest.New(t)
		migration := d.DB.Begin()
		defer migration.Rollback()
		lock := "LOCK TABLE idempotency_keys_inbox"
		if testdb.Of(t).Has(testdb.MySQL) {
			lock += " WRITE"
			defer migration.Exec("UNLOCK TABLES")
		} else { // Reading a policy waits for the lock.
			d.Exec(alterInbox + "ENABLE ROW LEVEL SECURITY; CREATE POLICY most ON idempotency_keys_inbox USING (attempts >= 0)")
		}
		reader := testsql.Open(t, d.DSNOfReader("idempotency_keys", "idempotency_keys_failures", "idempotency_keys_inbox"))
		if err := migration.Exec(lock).Error; err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		report, err := doctor.Inspect(ctx, reader)
		if err != nil || ctx.Err() != nil || len(report.Findings) != 1 || report.Findings[0].Check != "inbox-table" {
			t.Errorf("got %+v, %v; want only the finding inbox-table, before the deadline", report, err)
		}
	}, testdb.Server)
}

// wantAgreement checks that doctor has these findings, and that they have the severity and the details that Warnings reports.
func wantAgreement(t *testing.T, db *gorm.DB, checks ...string) []doctor.Finding {
	t.Helper()
	findings := wantChecks(t, db, checks...)
	warnings, err := migrations.Warnings(t.Context(), poolOf(t, db), migrations.WithInbox())
	if err != nil && !errors.Is(err, idempotency.ErrSchema) {
		t.Fatal(err)
	}
	var details []string
	severity := doctor.Warning
	for _, warning := range warnings {
		_, statement, _ := strings.Cut(warning, ": run ")
		details = append(details, statement)
	}
	if err != nil {
		_, problems, _ := strings.Cut(err.Error(), "cannot be used: ")
		details = append(details, problems)
		severity = doctor.Critical
	}
	if len(details) < len(findings) {
		t.Errorf("got the findings %+v, but only the warnings %q", findings, warnings)
	}
	for _, detail := range details {
		matches := func(f doctor.Finding) bool {
			return f.Severity == severity && strings.Contains(f.Message+f.Remedy, detail)
		}
		if !slices.ContainsFunc(findings, matches) {
			t.Errorf("got the findings %+v, want a %s one with %q", findings, severity, detail)
		}
	}
	return findings
}

func wantChecks(t *testing.T, db *gorm.DB, checks ...string) []doctor.Finding {
	t.Helper()
	findings := inspect(t, db).Findings
	if !slices.EqualFunc(findings, checks, func(f doctor.Finding, check string) bool { return f.Check == check }) {
		t.Fatalf("got the findings %+v, want %q", findings, checks)
	}
	return findings
}

func poolOf(t *testing.T, db *gorm.DB) *sql.DB {
	t.Helper()
	pool, err := db.DB()
	if err != nil {
		t.Fatal(err)
	}
	return pool
}

// A full cache closes statements in the background, which on MySQL would corrupt the results of the checks.
func TestChecksBypassTheStatementCache(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		prepared := &gorm.Session{PrepareStmt: true}
		db := testsql.Open(t, testdb.Of(t).DSN(t)).Session(prepared).Session(prepared)
		cache := db.Statement.ConnPool.(*gorm.PreparedStmtDB)
		if _, err := doctor.Inspect(t.Context(), db); err != nil {
			t.Fatal(err)
		}
		if cached := cache.Stmts.Keys(); len(cached) > 0 {
			t.Errorf("got the cached statements %q, want none", cached)
		}
		if db.Statement.ConnPool != cache {
			t.Error("the application's handle has lost its cache")
		}
	})
}
