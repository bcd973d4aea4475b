package main

import (
	"bytes"
	"context"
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
		holdTransaction(t, dsn, "LOCK TABLE idempotency_keys")
		isWaiting := func() (waiting bool) {
			const query = "SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
			if err := db.Raw(query).Scan(&waiting).Error; err != nil {
				t.Fatal(err)
			}
			return waiting
		}
		for _, args := range []string{"sweep --dry-run", "stats", "retain --source s --retention 60d --yes"} {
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
