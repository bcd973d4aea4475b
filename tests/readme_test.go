package tests

import (
	"net"
	"os"
	osexec "os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/gormtest"
)

func firstGoBlock(t *testing.T, document string) string {
	t.Helper()
	return regexp.MustCompile("(?s)```go\n(.*?)```").FindStringSubmatch(documents(t)[document])[1]
}

func requireInComment(t *testing.T, file, example string) {
	t.Helper()
	text, err := os.ReadFile(file)
	requireError(t, err, nil)
	if !strings.Contains(regexp.MustCompile(`(?m)^//\t?`).ReplaceAllString(string(text), ""), example) {
		t.Errorf("%s does not contain this example:\n%s", file, example)
	}
}

func TestPackageCommentHasTheReadmeExample(t *testing.T) {
	t.Parallel()
	requireInComment(t, "../doc.go", firstGoBlock(t, "README.md"))
}

// The getting-started program starts on an empty database, and processes a repeated event once.
func TestDocsFirstProgram(t *testing.T) {
	t.Parallel()
	program := firstGoBlock(t, "docs/getting-started.md")
	endpoint := strings.ReplaceAll(regexp.MustCompile(`(?s)\tendpoint := .*?, endpoint\)\n`).FindString(program), "\n\t", "\n")[1:]
	requireInComment(t, "../webhook/webhook.go", endpoint)

	free, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "localhost:0")
	requireError(t, err, nil)
	address := free.Addr().String()
	requireError(t, free.Close(), nil)
	folder, dsn := t.TempDir(), gormtest.DSN(t)
	db := open(t, setup{dsn: dsn})
	mustExec(t, db, "DROP TABLE idempotency_keys, idempotency_keys_failures, idempotency_goose_version")
	file := filepath.Join(folder, "main.go")
	requireError(t, os.WriteFile(file, []byte(strings.ReplaceAll(program, "localhost:8080", address)), 0o600), nil)
	command := func(name string, args ...string) *osexec.Cmd {
		c := osexec.CommandContext(t.Context(), name, args...)
		c.Dir, c.Stderr = "..", os.Stderr
		c.Env = append(os.Environ(), "DATABASE_URL="+dsn, "IDEMPOTENCY_SECRET=whsec_1")
		return c
	}
	requireError(t, command("go", "build", "-o", filepath.Join(folder, "payments"), file).Run(), nil)
	server := command(filepath.Join(folder, "payments"))
	requireError(t, server.Start(), nil)
	defer func() { _, _ = server.Process.Kill(), server.Wait() }()
	eventually(t, "the program listens", func() bool {
		conn, err := new(net.Dialer).DialContext(t.Context(), "tcp", address)
		return err == nil && conn.Close() == nil
	})
	delivered, err := command("go", "run", "./cmd/idempotency", "deliver", "http://"+address+"/webhooks/stripe", "--sender", "stripe").Output()
	if payments := read[int](t, db, "SELECT count(*) FROM payments"); err != nil || payments != 1 {
		t.Errorf("one event made %d payments; %v\n%s", payments, err, delivered)
	}
}
