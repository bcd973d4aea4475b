//go:build unix && exhaustive

package pgserver_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// requireLocale imitates Homebrew's server, which stops on macOS unless its environment names a locale.
const requireLocale = `if [ "$1" != --version ] && [ -z "$LC_ALL$LANG" ]; then
	echo "FATAL: postmaster became multithreaded during startup" >&2
	exit 1
fi
`

func TestServerStartsWithoutALocale(t *testing.T) {
	installed := binaryDir(t, testpg.Start(t, nil).DSN("postgres"))
	standIns := filepath.Join(t.TempDir(), "bin")
	must(t, os.Mkdir(standIns, 0o755))
	for name, check := range map[string]string{"postgres": requireLocale, "initdb": "", "pg_ctl": "", "psql": "", "createdb": ""} {
		script := fmt.Sprintf("#!/bin/sh\n%sexec '%s' \"$@\"\n", check, filepath.Join(installed, name))
		must(t, os.WriteFile(filepath.Join(standIns, name), []byte(script), 0o755))
	}
	t.Setenv("PATH", standIns+":"+os.Getenv("PATH"))
	t.Setenv("LC_ALL", "")
	t.Setenv("LANG", "")

	if got := showSetting(t, testpg.Start(t, nil).DSN("postgres"), "server_encoding"); got != "UTF8" {
		t.Errorf("got the encoding %s, want UTF8", got)
	}
}

// binaryDir returns the directory of a running server's programs.
func binaryDir(t *testing.T, dsn string) (dir string) {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), dsn)
	must(t, err)
	defer conn.Close(t.Context())
	must(t, conn.QueryRow(t.Context(), "SELECT setting FROM pg_config WHERE name = 'BINDIR'").Scan(&dir))
	return dir
}
