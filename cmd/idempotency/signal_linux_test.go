package main

import (
	"bufio"
	"context"
	"io"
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
