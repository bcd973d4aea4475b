//go:build unix

package pgserver

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
)

// childVariable is set for this test binary when a test starts it again, as a process that can be killed.
const childVariable = "PGLOCAL_TEST_CHILD"

func TestMain(m *testing.M) {
	if os.Getenv(childVariable) == "" {
		os.Exit(m.Run())
	}
	server, err := Start(context.Background(), Options{})
	if err != nil {
		panic(err)
	}
	address := server.DSN("postgres")
	server = nil // nobody refers to it, and it must stay nevertheless
	for range 3 {
		runtime.GC() // finalizers run after one, what they held goes with the next
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println(address)
	if os.Getenv(childVariable) == "exit" {
		os.Exit(0)
	}
	select {} // until a signal comes
}

func TestServerEndsWithItsProcess(t *testing.T) {
	t.Parallel()
	for death, kill := range map[string]func(pid int) error{
		"exit":    func(int) error { return nil },
		"SIGKILL": func(pid int) error { return syscall.Kill(pid, syscall.SIGKILL) },
		"an interrupt of the whole group, as from a terminal": func(pid int) error { return syscall.Kill(-pid, syscall.SIGINT) },
	} {
		t.Run(death, func(t *testing.T) {
			t.Parallel()
			child := exec.Command(os.Args[0])
			child.Env = append(os.Environ(), childVariable+"="+death)
			child.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // a group that can be signalled without us
			output, err := child.StdoutPipe()
			ok(t, err)
			ok(t, child.Start())
			t.Cleanup(func() { _ = child.Process.Kill() })
			address, err := bufio.NewReader(output).ReadString('\n')
			ok(t, err)
			address = strings.TrimSpace(address)
			var files string
			if death != "exit" {
				files = ask(t, address, "data_directory")
			}
			ok(t, kill(child.Process.Pid))
			_ = child.Wait() // an error in most cases
			requireGone(t, address, files)
		})
	}
}

func TestStop(t *testing.T) {
	t.Parallel()
	server, err := Start(t.Context(), Options{Settings: map[string]string{"work_mem": "5MB"}})
	ok(t, err)
	address := server.DSN("postgres")
	for name, want := range map[string]string{"work_mem": "5MB", "fsync": "off", "max_connections": "200"} {
		if got := ask(t, address, name); got != want {
			t.Errorf("%s is %s, want %s", name, got, want)
		}
	}
	// Without a password any local user could be superuser, and run programs as the server's account.
	other, err := url.Parse(address)
	ok(t, err)
	other.User = url.UserPassword("postgres", "postgres")
	if conn, err := pgx.Connect(t.Context(), other.String()); err == nil {
		_ = conn.Close(t.Context())
		t.Error("anybody may connect")
	}
	files := ask(t, address, "data_directory")
	conn, err := pgx.Connect(t.Context(), address)
	ok(t, err)
	defer conn.Close(context.Background())
	_, err = conn.Begin(t.Context()) // which does not keep the server
	ok(t, err)
	ok(t, errors.Join(server.Stop(), server.Stop()))
	requireGone(t, address, files)
}

func TestStartGivesUpWithItsContext(t *testing.T) {
	silent := filepath.Join(t.TempDir(), "silent")
	ok(t, os.WriteFile(silent, []byte("#!/bin/sh\nexec cat\n"), 0o700))
	t.Setenv(embeddedVariable, silent)
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
	defer cancel()
	if _, err := Start(ctx, Options{}); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
}

func TestWithoutProgramsTheyAreDownloaded(t *testing.T) {
	asked := make(chan string, 1)
	mirror := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		asked <- r.URL.Path
		http.NotFound(w, r)
	}))
	defer mirror.Close()
	program, err := supervisor(t.Context(), func(string) {})
	ok(t, err)
	t.Setenv(embeddedVariable, program)
	t.Setenv("EP_MIRROR", mirror.URL)
	t.Setenv("EP_CACHE_DIR", t.TempDir())
	t.Setenv("PATH", "/bin")
	defer func(original []string) { usualPrograms = original }(usualPrograms)
	usualPrograms = nil
	var told string
	_, err = Start(t.Context(), Options{Tell: func(what string) { told = what }})
	if !errors.Is(err, ErrNoPrograms) || !strings.Contains(err.Error(), "404") || !strings.Contains(told, "downloads") {
		t.Errorf("got %v, and was told %q", err, told)
	}
	if path := <-asked; !strings.Contains(path, "postgresql-18") {
		t.Errorf("asked for %s", path)
	}
	t.Setenv("IDEMPOTENCY_POSTGRES_REPOSITORY", "off") // as earlier versions called EP_OFFLINE
	if _, err = Start(t.Context(), Options{}); !errors.Is(err, ErrNoPrograms) || len(asked) > 0 {
		t.Errorf("got %v, and asked %d times", err, len(asked))
	}
}

// requireGone waits until nothing listens at the address and the files are gone.
func requireGone(t *testing.T, address, files string) {
	t.Helper()
	parsed, err := url.Parse(address)
	ok(t, err)
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		conn, refused := net.Dial("tcp", parsed.Host)
		if refused == nil {
			_ = conn.Close()
		}
		_, missing := os.Stat(files)
		if refused != nil && missing != nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("the server listens: %t; its files are there: %t", refused == nil, missing == nil)
		}
	}
}

func ask(t *testing.T, address, setting string) (value string) {
	t.Helper()
	conn, err := pgx.Connect(t.Context(), address)
	ok(t, err)
	defer conn.Close(context.Background())
	ok(t, conn.QueryRow(t.Context(), "SELECT current_setting($1)", setting).Scan(&value))
	return value
}

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
