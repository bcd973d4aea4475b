package main

import (
	"bufio"
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"
	"testing"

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
			command := exec.CommandContext(t.Context(), c.line[0], c.line[1:]...)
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
			survived := completesSweeps(100)
			if survived != c.survives {
				t.Errorf("the command continued: %t, want %t", survived, c.survives)
			}
			if survived {
				_ = command.Process.Signal(syscall.SIGTERM) // Wait reports if it has ended already.
			}
			if err := command.Wait(); err != nil {
				t.Errorf("got %v, want a clean exit", err)
			}
		})
	}
}
