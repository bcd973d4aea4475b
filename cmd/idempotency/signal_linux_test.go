package main

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// watchedDSNEnv makes TestHangup run "sweep --watch" on that DSN, as a child process.
const watchedDSNEnv = "IDEMPOTENCY_TEST_WATCHED_DSN"

func TestHangup(t *testing.T) {
	t.Parallel()
	if dsn := os.Getenv(watchedDSNEnv); dsn != "" {
		os.Args = words("idempotency", "sweep", "--watch", "--interval", "1ms", "--dsn", dsn)
		main()
	}

	// A child inherits an ignored signal, but not a handled one, and this test may itself run under nohup.
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	t.Cleanup(func() { signal.Stop(hangups) })

	child := words(os.Args[0], "-test.run=^TestHangup$")
	for name, c := range map[string]struct {
		line     []string
		survives bool
	}{
		"nohup":    {line: append(words("nohup"), child...), survives: true},
		"terminal": {line: child},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute) // This kills a command that never stops.
			defer cancel()
			command := exec.CommandContext(ctx, c.line[0], c.line[1:]...)
			command.Env = append(os.Environ(), watchedDSNEnv+"="+testdb.Of(t).DSN(t))
			stdout, err := command.StdoutPipe()
			if err != nil {
				t.Fatal(err)
			}
			if err := command.Start(); err != nil {
				t.Fatal(err)
			}
			lines := bufio.NewScanner(stdout)
			completesSweeps := func(count int) bool {
				for count > 0 && lines.Scan() {
					if strings.Contains(lines.Text(), "The sweep is complete") {
						count--
					}
				}
				return count == 0
			}
			if !completesSweeps(1) {
				t.Fatalf("the command did not sweep: %v", command.Wait())
			}

			if err := command.Process.Signal(syscall.SIGHUP); err != nil {
				t.Fatal(err)
			}
			if c.survives {
				if !completesSweeps(100) {
					t.Error("the command stopped after SIGHUP")
				}
				_ = command.Process.Signal(syscall.SIGTERM) // Wait reports if it has ended already.
			}
			_, _ = io.Copy(io.Discard, stdout) // Any number of sweeps can precede the signal, and fill the pipe.
			if err := command.Wait(); err != nil {
				t.Errorf("got %v, want a clean exit", err)
			}
		})
	}
}

// lineEnv makes TestTerminatedCommandFails run that command line, as a child process.
const lineEnv = "IDEMPOTENCY_TEST_COMMAND_LINE"

// Each command gets SIGTERM while it waits for a server that never responds.
func TestTerminatedCommandFails(t *testing.T) {
	t.Parallel()
	if line := os.Getenv(lineEnv); line != "" {
		os.Args = strings.Fields("idempotency " + line)
		main()
	}
	lines := words("deliver http://ADDRESS --sender api --yes")
	for _, line := range []string{
		"cancel --all --yes", "demo", "discard --all --yes", "doctor", "forget shop 1 --yes", "list", "migrate down --yes", "migrate status",
		"migrate up", "migrate validate", "retain --source shop --retention 9d --yes", "retry --all --yes", "show 1", "stats", "sweep",
	} {
		lines = append(lines, line+" --dsn postgres://user@ADDRESS/shop")
	}
	for _, line := range lines {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			server, err := net.Listen("tcp", "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute) // This kills a command that never stops.
			defer cancel()
			context.AfterFunc(ctx, func() { _ = server.Close() })
			command := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestTerminatedCommandFails$")
			command.Env = append(os.Environ(), lineEnv+"="+strings.ReplaceAll(line, "ADDRESS", server.Addr().String()))
			var out bytes.Buffer
			command.Stdout = &out
			command.Stderr = &out
			if err := command.Start(); err != nil {
				t.Fatal(err)
			}
			conn, err := server.Accept()
			if err != nil {
				t.Fatalf("the command did not connect: %v\n%s", command.Wait(), &out)
			}
			defer conn.Close()

			_ = command.Process.Signal(syscall.SIGTERM) // Wait reports if it has ended already.
			if err := command.Wait(); command.ProcessState.ExitCode() != exitInterrupted {
				t.Errorf("got %v, want an interruption\n%s", err, &out)
			}
		})
	}
}
