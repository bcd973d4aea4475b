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

// childVariable is set for this test binary when a test starts it again, as a process that can be killed.
const childVariable = "MYSQLLOCAL_TEST_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(childVariable) == "" {
		os.Exit(m.Run())
	}
	server, err := theServer()
	if err != nil {
		panic(err)
	}
	fmt.Println(server.socket)
	select {} // until it is killed
}

func TestEachTestHasADatabase(t *testing.T) {
	t.Parallel()
	requireServer(t)
	for range 2 {
		dsn := DSN(t)
		server, err := theServer()
		ok(t, err)
		query(t, server, dsn, "CREATE TABLE orders (id INT)") // fails if it is there
	}
}

func TestCrashAndStop(t *testing.T) {
	t.Parallel()
	requireServer(t)
	server, err := Start("--max-connections=17", "--innodb-flush-method=nosync") // a server that dies needs no disk
	ok(t, err)
	defer server.Stop()
	dsn, err := server.Create()
	ok(t, err)
	const settings = "SELECT @@max_connections, @@innodb_flush_log_at_trx_commit"
	if got := query(t, server, dsn, settings); got != "17\t1" {
		t.Errorf("the settings are %q", got)
	}
	query(t, server, dsn, "CREATE TABLE orders (id INT); INSERT INTO orders VALUES (7)")
	for range 2 {
		ok(t, server.Crash())
		if got := query(t, server, dsn, "SELECT id FROM orders"); got != "7" {
			t.Errorf("after a crash there is %q", got)
		}
	}
	ok(t, errors.Join(server.Stop(), server.Stop()))
	requireGone(t, server.socket)
	if server.Crash() == nil {
		t.Error("a stopped server crashes and starts")
	}
}

func TestServerEndsWithItsProcess(t *testing.T) {
	t.Parallel()
	requireServer(t)
	child := exec.Command(os.Args[0])
	child.Env = append(os.Environ(), childVariable+"=1")
	output, err := child.StdoutPipe()
	ok(t, err)
	ok(t, child.Start())
	var socket string
	_, err = fmt.Fscanln(output, &socket)
	ok(t, errors.Join(err, child.Process.Kill()))
	_ = child.Wait() // says that it was killed
	requireGone(t, socket)
}

func TestNoServer(t *testing.T) {
	requireServer(t)
	folder := t.TempDir()
	ok(t, os.Chmod(filepath.Dir(folder), 0o755)) // for the server's account
	t.Setenv("TMPDIR", folder)
	if _, err := Start("--no-such-option"); err == nil || !strings.Contains(err.Error(), "no-such-option") {
		t.Errorf("got %v", err)
	}
	if left, err := os.ReadDir(folder); err != nil || len(left) > 0 {
		t.Errorf("it has left %v, %v", left, err)
	}
	t.Setenv("IDEMPOTENCY_MYSQL", t.TempDir())
	if _, err := Start(); err == nil || !strings.Contains(err.Error(), "server: not found") {
		t.Errorf("got %v", err)
	}
}

// requireServer skips the test on a machine without one.
func requireServer(t *testing.T) {
	t.Helper()
	if _, err := theServer(); err != nil && strings.Contains(err.Error(), "not found: install") {
		t.Skip(err)
	}
}

// requireGone waits until the server's files are.
func requireGone(t *testing.T, socket string) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		if _, err := os.Stat(filepath.Dir(socket)); errors.Is(err, fs.ErrNotExist) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatal("the server has left its files")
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

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
