package main

import (
	"bytes"
	"regexp"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

func TestValidateFailsIfAnAPIMayUseTheTables(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const restoreDump = "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon"
		dsn := testdb.Of(t).DSN(t)
		runSteps(t, dsn, []step{
			{testpg.LikeSupabase, "migrate up --inbox", 0, ""},
			{"", "migrate validate --strict --inbox", 0, "is valid"},
			{restoreDump, "migrate validate --json", 2, `"ok": false|REVOKE ALL ON idempotency_keys FROM anon;`},
			{"", "migrate validate --strict", 2, "the roles of an HTTP API|REVOKE ALL ON idempotency_keys_inbox FROM anon;"},
		})

		var out bytes.Buffer
		status := run(t.Context(), words("migrate", "validate", "--dsn", dsn), &out, &out)
		statements := regexp.MustCompile(`REVOKE [^;]+;`).FindAllString(out.String(), -1)
		if status != exitFindings || len(statements) != 5 || strings.Contains(out.String(), "is usable") {
			t.Fatalf("got status %d, want 2 and one statement for each of five tables\n%s", status, &out)
		}

		runSteps(t, dsn, []step{
			{strings.Join(statements, ""), "migrate validate --strict --inbox", 0, "is valid"},
			{restoreDump, "migrate up --strict", 0, "is up to date"},
			{"", "migrate validate", 0, "is valid"},
			{"GRANT SELECT ON idempotency_keys TO PUBLIC", "migrate validate", 2, "a grant to PUBLIC"},
			{"", "migrate up", 0, "warning: the roles of an HTTP API"},
			{"", "migrate up --strict", 2, "a grant to PUBLIC"},
		})
	}, testdb.PostgreSQL)
}
