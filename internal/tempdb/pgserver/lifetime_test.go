//go:build unix && exhaustive

package pgserver_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency/internal/tempdb/pgserver"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// childEnv is set when a test runs this binary as a child process that it can kill.
const childEnv = "IDEMPOTENCY_TEST_SERVER_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(childEnv) == "" {
		os.Exit(m.Run())
	}
	server, err := pgserver.Start(context.Background(), pgserver.Options{})
	if err != nil {
		panic(err)
	}
	dsn := server.DSN("postgres")
	server = nil // The server must keep running without a reference to it.
	for range 3 {
		runtime.GC() // One cycle runs finalizers, and the next frees what they referenced.
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println(dsn)
	if os.Getenv(childEnv) == "exit" {
		os.Exit(0)
	}
	select {} // Wait for a signal.
}

func TestServerStopsWithItsProcess(t *testing.T) {
	t.Parallel()
	must(t, testpg.Start(t, nil).Stop()) // This skips the test if the children could not start a server.
	for cause, kill := range map[string]func(pid int) error{
		"exit":    func(int) error { return nil },
		"SIGKILL": func(pid int) error { return syscall.Kill(pid, syscall.SIGKILL) },
		"an interrupt of the whole group, as from a terminal": func(pid int) error { return syscall.Kill(-pid, syscall.SIGINT) },
	} {
		t.Run(cause, func(t *testing.T) {
			t.Parallel()
			child := exec.Command(os.Args[0])
			child.Env = append(os.Environ(), childEnv+"="+cause)
			child.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // Signals to the child's group must not reach the test.
			output, err := child.StdoutPipe()
			must(t, err)
			must(t, child.Start())
			t.Cleanup(func() { _ = child.Process.Kill() })
			dsn, err := bufio.NewReader(output).ReadString('\n')
			must(t, err)
			dsn = strings.TrimSpace(dsn)
			var dataDir string
			if cause != "exit" {
				dataDir = showSetting(t, dsn, "data_directory")
			}
			must(t, kill(child.Process.Pid))
			_ = child.Wait() // This usually returns an error.
			requireGone(t, dsn, dataDir)
		})
	}
}

func TestStop(t *testing.T) {
	t.Parallel()
	server := testpg.Start(t, map[string]string{"work_mem": "5MB"})
	dsn := server.DSN("postgres")
	for name, want := range map[string]string{"work_mem": "5MB", "fsync": "off", "max_connections": "200"} {
		if got := showSetting(t, dsn, name); got != want {
			t.Errorf("%s: got %s, want %s", name, got, want)
		}
	}
	// Without a random password, any local user could become superuser and run programs as the server's account.
	other, err := url.Parse(dsn)
	must(t, err)
	other.User = url.UserPassword("postgres", "postgres")
	if conn, err := pgx.Connect(t.Context(), other.String()); err == nil {
		_ = conn.Close(t.Context())
		t.Error("connected with a guessed password, want an error")
	}
	dataDir := showSetting(t, dsn, "data_directory")
	conn, err := pgx.Connect(t.Context(), dsn)
	must(t, err)
	defer conn.Close(context.Background())
	_, err = conn.Begin(t.Context()) // An open transaction must not keep the server running.
	must(t, err)
	must(t, errors.Join(server.Stop(), server.Stop()))
	requireGone(t, dsn, dataDir)
}

// requireGone waits until the server has stopped listening and its data directory has been removed.
func requireGone(t *testing.T, dsn, dataDir string) {
	t.Helper()
	parsed, err := url.Parse(dsn)
	must(t, err)
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		conn, dialErr := net.Dial("tcp", parsed.Host)
		if dialErr == nil {
			_ = conn.Close()
		}
		_, statErr := os.Stat(dataDir)
		if dialErr != nil && statErr != nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("got listening = %t and files exist = %t, want neither", dialErr == nil, statErr == nil)
		}
	}
}

func showSetting(t *testing.T, dsn, setting string) (value string) {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), dsn)
	must(t, err)
	defer conn.Close(context.Background())
	must(t, conn.QueryRow(t.Context(), "SELECT current_setting($1)", setting).Scan(&value))
	return value
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
