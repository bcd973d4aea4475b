package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// Not parallel: it sets environment variables. The demo must not use the application's database.
func TestDemoIgnoresApplicationDSN(t *testing.T) {
	testpg.Require(t)
	t.Setenv(dsnEnv, "postgres://"+closedAddress(t)+"/not_to_be_used")
	t.Setenv(demoDSNEnv, `"`+gormtest.DSN(t)+`"`) // Docker's --env-file keeps quotes.
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "a.json"), []byte(`{"id":"a"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	status := run(t.Context(), []string{"demo", "--json", "--payloads", dir}, &out, &out)
	if status != 0 || !strings.Contains(out.String(), `"ok": true`) {
		t.Errorf("got status %d, want 0 and a passing report\n%s", status, &out)
	}
}

func TestDemoDoesNotFallBackFromABadDSN(t *testing.T) {
	t.Parallel()
	closed := closedAddress(t)
	dir := t.TempDir()
	writeFile(t, filepath.Join(dir, "notes.db"), "not a database")
	for dsn, want := range map[string]string{
		"postgres://app:secret@" + closed + "/shop": "connect to the database",
		"mysql://app:secret@" + closed + "/shop":    "connect to the database",
		"secret":                                    "invalid DSN",
		filepath.Join(dir, "missing", "shop.db"):    "its directory does not exist",
		filepath.Join(dir, "notes.db"):              "not a SQLite database",
	} {
		var out strings.Builder
		status := run(t.Context(), []string{"demo", "--dsn", dsn}, &out, &out)
		if status != exitFailed || !strings.Contains(out.String(), want) || strings.Contains(out.String(), "secret") {
			t.Errorf("%s: got status %d, want 1 and %q\n%s", dsn, status, want, &out)
		}
	}
}
