//go:build mysql

package mysqlserver

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// childEnv is set when a test runs this binary as a child process that it can kill.
const childEnv = "MYSQLLOCAL_TEST_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(childEnv) == "" {
		os.Exit(m.Run())
	}
	server, err := sharedServer()
	if err != nil {
		panic(err)
	}
	fmt.Println(server.socket)
	select {} // Wait to be killed.
}

func TestEachTestHasADatabase(t *testing.T) {
	t.Parallel()
	requireServer(t)
	for range 2 {
		dsn := DSN(t)
		server, err := sharedServer()
		must(t, err)
		query(t, server, dsn, "CREATE TABLE orders (id INT)") // This fails if the table already exists.
	}
}

func TestCrashAndStop(t *testing.T) {
	t.Parallel()
	requireServer(t)
	server, err := Start("--max-connections=17", "--innodb-flush-method=nosync") // Surviving a process crash does not require fsync.
	must(t, err)
	defer server.Stop()
	dsn, err := server.Create()
	must(t, err)
	const settings = "SELECT @@max_connections, @@innodb_flush_log_at_trx_commit"
	if got := query(t, server, dsn, settings); got != "17\t1" {
		t.Errorf("got settings %q, want 17 and 1", got)
	}
	query(t, server, dsn, "CREATE TABLE orders (id INT); INSERT INTO orders VALUES (7)")
	for range 2 {
		must(t, server.Crash())
		if got := query(t, server, dsn, "SELECT id FROM orders"); got != "7" {
			t.Errorf("got %q after a crash, want 7", got)
		}
	}
	must(t, errors.Join(server.Stop(), server.Stop()))
	requireGone(t, server.socket)
	if server.Crash() == nil {
		t.Error("Crash succeeded on a stopped server, want an error")
	}
}

func TestServerStopsWithItsProcess(t *testing.T) {
	t.Parallel()
	requireServer(t)
	child := exec.Command(os.Args[0])
	child.Env = append(os.Environ(), childEnv+"=1")
	output, err := child.StdoutPipe()
	must(t, err)
	must(t, child.Start())
	var socket string
	_, err = fmt.Fscanln(output, &socket)
	must(t, errors.Join(err, child.Process.Kill()))
	_ = child.Wait() // This reports that the child was killed.
	requireGone(t, socket)
}

func TestNoServer(t *testing.T) {
	requireServer(t)
	dir := t.TempDir()
	must(t, os.Chmod(filepath.Dir(dir), 0o755)) // The server's account needs access.
	t.Setenv("TMPDIR", dir)
	if _, err := Start("--no-such-option"); err == nil || !strings.Contains(err.Error(), "no-such-option") {
		t.Errorf("got %v, want an error that names the option", err)
	}
	if entries, err := os.ReadDir(dir); err != nil || len(entries) > 0 {
		t.Errorf("got files %v and error %v, want none", entries, err)
	}
	t.Setenv("IDEMPOTENCY_MYSQL", t.TempDir())
	if _, err := Start(); err == nil || !strings.Contains(err.Error(), "server: not found") {
		t.Errorf("got %v, want an error about the missing server", err)
	}
}

// requireServer skips the test if no server is installed.
func requireServer(t *testing.T) {
	t.Helper()
	if _, err := sharedServer(); err != nil && strings.Contains(err.Error(), "not found: install") {
		t.Skip(err)
	}
}

// requireGone waits until the server's files have been removed.
func requireGone(t *testing.T, socket string) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		if _, err := os.Stat(filepath.Dir(socket)); errors.Is(err, fs.ErrNotExist) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatal("the server's files still exist, want them removed")
		}
	}
}

func query(t *testing.T, server *Server, dsn, statements string) string {
	t.Helper()
	_, database, _ := strings.Cut(strings.TrimSuffix(dsn, "?parseTime=true"), ")/")
	output, err := exec.Command(server.client, "--no-defaults", "--user=root", "--socket="+server.socket, "--skip-column-names",
		"--execute="+statements, database).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, output)
	}
	return strings.TrimSpace(string(output))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
