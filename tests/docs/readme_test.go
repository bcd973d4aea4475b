//go:build exhaustive

package docs

import (
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

func firstGoBlock(t *testing.T, document string) string {
	t.Helper()
	return regexp.MustCompile("(?s)```go\n(.*?)```").FindStringSubmatch(documents(t)[document])[1]
}

func requireInComment(t *testing.T, file, example string) {
	t.Helper()
	text, err := os.ReadFile(file)
	requireNoError(t, err)
	if !strings.Contains(regexp.MustCompile(`(?m)^//\t?`).ReplaceAllString(string(text), ""), example) {
		t.Errorf("%s does not contain this example:\n%s", file, example)
	}
}

func TestPackageCommentHasTheReadmeExample(t *testing.T) {
	t.Parallel()
	requireInComment(t, root+"/doc.go", firstGoBlock(t, "README.md"))
}

// The getting-started program starts on an empty database, and processes a repeated event once.
func TestDocsFirstProgram(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	program := firstGoBlock(t, "docs/getting-started.md")
	endpoint := strings.ReplaceAll(regexp.MustCompile(`(?s)\tendpoint := .*?, endpoint\)\n`).FindString(program), "\n\t", "\n")[1:]
	requireInComment(t, root+"/webhook/webhook.go", endpoint)

	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "localhost:0")
	requireNoError(t, err)
	address := listener.Addr().String()
	requireNoError(t, listener.Close())
	dir := t.TempDir()
	dsn := gormtest.DSN(t)
	db := openDB(t, dsn)
	mustExec(t, db, "DROP TABLE idempotency_keys, idempotency_keys_failures, idempotency_goose_version")
	file := filepath.Join(dir, "main.go")
	requireNoError(t, os.WriteFile(file, []byte(strings.ReplaceAll(program, "localhost:8080", address)), 0o600))
	command := func(name string, args ...string) *exec.Cmd {
		c := exec.CommandContext(t.Context(), name, args...)
		c.Dir = root
		c.Stderr = os.Stderr
		c.Env = append(os.Environ(), "DATABASE_URL="+dsn, "IDEMPOTENCY_SECRET=whsec_1")
		return c
	}
	requireNoError(t, command("go", "build", "-ldflags=-s -w", "-o", filepath.Join(dir, "payments"), file).Run())
	server := command(filepath.Join(dir, "payments"))
	requireNoError(t, server.Start())
	defer func() {
		_ = server.Process.Kill()
		_ = server.Wait()
	}()
	waitForListener(t, address)
	delivered, err := command("go", "run", "./cmd/idempotency", "deliver", "http://"+address+"/webhooks/stripe", "--sender", "stripe").Output()
	if err != nil {
		t.Fatalf("deliver: %v\n%s", err, delivered)
	}
	var payments int64
	requireNoError(t, db.Table("payments").Count(&payments).Error)
	if payments != 1 {
		t.Errorf("got %d payments for one event, want 1\n%s", payments, delivered)
	}
}
