//go:build exhaustive

package demo

import (
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestInterruptedDemoCleansUp(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, delay := range []time.Duration{0, 50 * time.Millisecond, 500 * time.Millisecond} {
			// This cannot use a deadline, because a dial can time out before the context has expired.
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			time.AfterFunc(delay, cancel)
			if _, err := runDemo(ctx, t, Options{}); !errors.Is(err, context.Canceled) {
				t.Errorf("after %v: got error %v, want the context's", delay, err)
			}
		}
	})
}

// The commands that --serve prints work when pasted into a shell.
func TestPrintedCommands(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"curl", "psql"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("%s is not installed: the printed commands cannot be run", program)
		}
	}
	dsn := testdb.Of(t).DSN(t)
	config, err := pgx.ParseConfig(dsn)
	if err != nil {
		t.Fatal(err)
	}
	ctx, interrupt := context.WithCancel(t.Context())
	reader, out := io.Pipe()
	ended := make(chan error, 1)
	go func() {
		_, err := runDemo(ctx, t, Options{DSN: dsn, Payloads: writeFiles(t, `{}`, "a.json"), Serve: true, Screen: Screen{Out: out}})
		ended <- err
	}()
	screen := ""
	for buffer := make([]byte, 4096); !strings.Contains(screen, "Ctrl-C ends the demo"); {
		n, err := reader.Read(buffer)
		if err != nil {
			t.Fatal(err)
		}
		screen += string(buffer[:n])
	}
	commands := strings.Split(screen, "\n  # ")[1:]
	for i, want := range []string{"201 Created", "422 Unprocessable", `"order"`, "payload_digest"} {
		_, command, _ := strings.Cut(commands[i], "\n")
		command, _, _ = strings.Cut(command, "\n\n")
		for range 2 {
			shell := exec.CommandContext(t.Context(), "sh", "-c", command)
			shell.Env = append(os.Environ(), "PGPASSWORD="+config.Password)
			if output, err := shell.CombinedOutput(); err != nil || !strings.Contains(string(output), want) {
				t.Errorf("%s: %v\n%s", command, err, output)
			}
		}
	}
	interrupt()
	if err := <-ended; err != nil {
		t.Errorf("got %v after the interrupt, want nil", err)
	}
}
