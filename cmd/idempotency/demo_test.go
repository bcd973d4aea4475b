package main

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

// Not parallel: it sets environment variables. The demo must not use the application's database.
func TestDemoIgnoresApplicationDSN(t *testing.T) {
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
