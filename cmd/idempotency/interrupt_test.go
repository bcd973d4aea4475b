package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// The process exits as soon as run returns, so the statement must have ended by then.
func TestInterruptedCommandLeavesNoStatementRunning(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := testsql.Open(t, dsn)
		holdTransaction(t, dsn, "LOCK TABLE idempotency_keys, idempotency_goose_version")
		isWaiting := func() (waiting bool) {
			const query = "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
			if err := db.Raw(query).Scan(&waiting).Error; err != nil {
				t.Fatal(err)
			}
			return waiting
		}
		for _, args := range []string{
			"cancel --all --yes", "discard --all --yes", "doctor", "forget s 1 --yes", "list", "list --failed", "migrate down --yes",
			"migrate status", "migrate up", "retain --source s --retention 60d --yes", "retry --all --yes", "show s 1", "stats",
			"sweep", "sweep --dry-run",
		} {
			ctx, interrupt := context.WithTimeout(t.Context(), time.Minute)
			var out bytes.Buffer
			status := make(chan int, 1)
			go func() { status <- run(ctx, append(strings.Fields(args), "--dsn", dsn), &out, &out) }()
			for len(status) == 0 && !isWaiting() {
				time.Sleep(time.Millisecond)
			}
			interrupt()

			if got := <-status; got != exitInterrupted || !strings.HasSuffix(out.String(), ": interrupted\n") {
				t.Errorf("%s: got status %d and %q, want an interruption", args, got, &out)
			}
			if isWaiting() {
				t.Fatalf("%s: the statement is still running", args)
			}
		}
	}, testdb.PostgreSQL)
}

func TestMigrationThatIsInterruptedInItsIndexBuildFails(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		db := testsql.Open(t, dsn)
		testsql.Exec(t, dsn, "DELETE FROM idempotency_goose_version WHERE version_id >= 3; DROP INDEX idx_idempotency_keys_expires_at")
		holdTransaction(t, dsn, "LOCK TABLE idempotency_keys IN ROW EXCLUSIVE MODE")
		ctx, interrupt := context.WithTimeout(t.Context(), time.Minute)
		var out bytes.Buffer
		status := make(chan int, 1)
		go func() { status <- run(ctx, words("migrate", "up", "--dsn", dsn), &out, &out) }()
		for isBuilding := false; len(status) == 0 && !isBuilding; time.Sleep(time.Millisecond) {
			const query = "SELECT count(*) > 0 FROM pg_stat_progress_create_index WHERE datname = current_database()"
			if err := db.Raw(query).Scan(&isBuilding).Error; err != nil {
				t.Fatal(err)
			}
		}
		interrupt()
		if got := <-status; got != exitInterrupted {
			t.Errorf("got status %d, want an interruption\n%s", got, &out)
		}
	}, testdb.PostgreSQL)
}

// interruptingWriter interrupts a command at its first output.
type interruptingWriter struct{ interrupt func() }

func (w interruptingWriter) Write(text []byte) (int, error) {
	w.interrupt()
	return len(text), nil
}

func TestOnlyAServiceSucceedsAfterAnInterruption(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		seedEveryState(t, dsn)
		for line, want := range map[string]int{
			"serve":                   0,
			"sweep --watch":           0,
			"sweep --watch=false":     exitInterrupted,
			"list":                    exitInterrupted,
			"list --pending":          exitInterrupted,
			"stats":                   exitInterrupted,
			"migrate up":              exitInterrupted,
			"discard --all --dry-run": exitInterrupted,
		} {
			ctx, interrupt := context.WithCancel(t.Context())
			out := interruptingWriter{interrupt: interrupt}
			if got := run(ctx, append(strings.Fields(line), "--dsn", dsn), out, out); got != want {
				t.Errorf("%s: got status %d, want %d", line, got, want)
			}
		}
	})
}

// silentInput interrupts the command that reads it, and has no data until the test ends.
type silentInput struct {
	t         *testing.T
	interrupt func()
}

func (s silentInput) Read([]byte) (int, error) {
	s.interrupt()
	<-s.t.Context().Done()
	return 0, io.EOF
}

func TestInterruptionEndsTheWaitForAPayload(t *testing.T) {
	t.Parallel()
	for _, args := range [][]string{
		{"show", "shop", "1", "--dsn", testdb.Of(t).DSN(t)},
		{"deliver", "http://unused.invalid", "--sender", "api"},
	} {
		ctx, interrupt := context.WithCancel(t.Context())
		root := newSilentRoot()
		root.SetArgs(append(args, "--body", "-"))
		root.SetIn(silentInput{t: t, interrupt: interrupt})
		done := make(chan error, 1)
		go func() { done <- root.ExecuteContext(ctx) }()
		select {
		case err := <-done:
			if !errors.Is(err, context.Canceled) {
				t.Errorf("%s: got %v, want an interruption", args[0], err)
			}
		case <-time.After(20 * time.Second):
			t.Errorf("%s is still waiting", args[0])
		}
	}
}

func TestOnlyALongCountIsAnnounced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for duration, want := range map[time.Duration]int{time.Second: 0, time.Hour: 1} {
			var stderr bytes.Buffer
			stop := announceLongCount(&stderr)
			time.Sleep(duration)
			stop()
			time.Sleep(time.Hour)
			if got := strings.Count(stderr.String(), "Still counting"); got != want {
				t.Errorf("a count of %v: got %q, want %d lines", duration, &stderr, want)
			}
		}
	})
}
