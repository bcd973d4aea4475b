//go:build exhaustive

package testdb

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// The test runs itself in a child process that cannot start PostgreSQL.
func TestEachWithoutPostgreSQL(t *testing.T) {
	const childVariable = "IDEMPOTENCY_TEST_CHILD"
	if os.Getenv(childVariable) != "" {
		create := func(t *testing.T) { Of(t).DSN(t) }
		t.Run("any", func(t *testing.T) { Each(t, create) })
		t.Run("server", func(t *testing.T) { Each(t, create, Server) })
		t.Run("onlyMySQL", func(t *testing.T) { Each(t, create, MySQL) })
		return
	}

	for setting, wants := range map[string][]string{
		"IDEMPOTENCY_TEST_DATABASES=": {
			"PASS: any/sqlite ", "SKIP: any/postgres ", "SKIP: server ", "SKIP: onlyMySQL ", "install it or set IDEMPOTENCY_TEST_DSN", "\nPASS\n",
		},
		"IDEMPOTENCY_TEST_DATABASES=sqlite":           {"PASS: any/sqlite ", "SKIP: server ", "needs mysql or postgres", "\nPASS\n"},
		"IDEMPOTENCY_TEST_DATABASES=postgres, sqlite": {"PASS: any/sqlite ", "FAIL: any/postgres ", "FAIL: server "},
		"IDEMPOTENCY_TEST_DATABASES=,":                {"FAIL: any ", "unknown database"},
		"IDEMPOTENCY_TEST_DSN=host=" + t.TempDir():    {"FAIL: any/postgres ", "FAIL: server "},
	} {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), childVariable+"=on", "EP_SUPERVISOR="+filepath.Join(t.TempDir(), "missing"),
			"IDEMPOTENCY_TEST_DATABASES=", "IDEMPOTENCY_TEST_DSN=", setting)
		output, _ := child.CombinedOutput() // The output has the result.
		results := strings.ReplaceAll(string(output), t.Name()+"/", "")
		for _, want := range wants {
			if !strings.Contains(results, want) {
				t.Errorf("%s: want %q in\n%s", setting, want, results)
			}
		}
	}
}
