//go:build exhaustive

package main

import (
	"bytes"
	"context"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/internal/tooling/dsn"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// One query reads at most triage.MaxScanned events. A list either continues, or says that it has stopped.
func TestListBeyondOneSearch(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		const many = triage.MaxScanned + 1
		seedInbox(t, dsn,
			seedMessage{source: "shop", id: "rare_dead", failedAt: longAgo.Add(time.Hour), err: "rare"},
			seedMessage{source: "shop", id: "rare_pending", failedAt: longAgo, err: "rare", nextAttempt: longAgo.Add(day)},
			seedMessage{source: "shop", id: "common", failedAt: longAgo.Add(day), err: "common"},
			seedMessage{source: "shop", id: "common", nextAttempt: longAgo, body: "pending"},
		)
		seedCopies(t, dsn, "common")
		testsql.Exec(t, dsn, testsql.InsertFailures(t, testsql.Failure{Source: "shop", EventID: "rare_failure", Last: longAgo, Reason: "rare"}))
		runLookups(t, dsn, []lookupCase{
			{args: words("list", "--dead", "-n", "1"), want: words("Older events were not counted. At least 10,000 dead letters", "More events match")},
			{args: words("list", "--failed", "--error", "rare"), want: words("rare_failure", "stopped at 2026-01-03", "--since"), unwanted: words("rare_dead")},
			{args: words("list", "--dead", "--error", "rare"), want: words("stopped at"), unwanted: words("No dead letters")},
			{args: words("list", "--failed", "--error", "rare", "--since", "2026-01-01"), unwanted: words("stopped"),
				want: words("rare_dead", "rare_failure", "\n1 failure and 1 dead letter, by reason:\n  2  rare\n")},
			{args: words("list", "--pending", "--error", "rare"), want: words("The search stopped"), unwanted: words("No pending")},
		})
		var listed []struct{}
		captureStreams(t, dsn, "list", "--failed", "--json", "-n", "100000").decode(t, &listed)
		if len(listed) != many+2 {
			t.Errorf("got %d events, want %d", len(listed), many+2)
		}
	})
}

// interruptingContext cancels itself when it is consulted after a condition has become true.
type interruptingContext struct {
	context.Context

	cancel    context.CancelFunc
	condition func() bool
}

func (c interruptingContext) Done() <-chan struct{} {
	if c.Err() == nil && c.condition() {
		c.cancel()
	}
	return c.Context.Done()
}

func TestInterruptedChangeCanBeRunAgain(t *testing.T) {
	t.Parallel()
	const total = store.MaxBatchSize + 10
	forRetryAndDiscard(t, func(i *incident, command string) {
		i.addDeadLetters(total)
		const deadLetters = "idempotency_keys_inbox WHERE run_at IS NULL"
		ctx, cancel := context.WithCancel(i.t.Context())
		defer cancel()
		afterFirstBatch := interruptingContext{Context: ctx, cancel: cancel, condition: func() bool { return i.count(deadLetters) < total }}
		var out bytes.Buffer
		status := run(afterFirstBatch, words(command, "--all", "--yes", "--dsn", i.dsn), &out, &out)
		left := i.count(deadLetters)
		if status != exitInterrupted || left == 0 || left == total {
			i.t.Fatalf("%s: got status %d and %d dead letters, want 130 and a part of them\n%s", command, status, left, &out)
		}
		report := words("interrupted", quantity(int64(total-left), "dead letter"), "run the command again")
		lookupCase{args: words(command), want: report}.checkOutput(i.t, out.String())

		i.run(lookupCase{args: words(command, "--all", "--yes"), want: words("Found " + quantity(int64(left), "dead letter"))})
		i.assertState(map[string]incidentState{"retry": {pending: total}, "discard": {}}[command])
	})
}

func TestCommandsWhileTheApplicationWrites(t *testing.T) {
	onSQLite(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "shop.db")
		createDatabase(t, path, "WAL")
		release := testsql.HoldKey(t, path, "shop", "held")

		impatient := path + "?_busy_timeout=1"
		runSteps(t, impatient, stepsFor(readingCommands, 0, ""))
		runSteps(t, impatient, []step{
			{"", "forget shop evt_1 --yes", 1, "database is locked|busy_timeout"},
			{"", "sweep", 0, "0 keys deleted|holds a lock"},
		})
		// retain retries a locked batch for half a minute before it fails.
		runStepsWithFrozenClock(t, impatient, []step{{"", "retain --source shop --retention 2d --yes", 1, "database is locked|busy_timeout"}})

		// The commands must succeed whenever the writer commits. The delay only makes it likely that they have to wait.
		time.AfterFunc(300*time.Millisecond, release)
		var all sync.WaitGroup
		for _, s := range []step{
			{"", "forget shop evt_1 --yes", 0, "Deleted the key"},
			{"", "retain --source shop --retention 2d --yes", 0, `keys of source "shop"`},
			{"", "migrate down --yes", 0, "00002_"},
		} {
			all.Go(func() { runSteps(t, path, []step{s}) })
		}
		all.Wait()
	})
}

func TestMySQLDSNWithThePortOfPostgreSQL(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	server, err := dsn.Parse(gormtest.DSN(t))
	if err != nil {
		t.Fatal(err)
	}
	network, address := pgconn.NetworkAddress(server.Host, server.Port)
	runSteps(t, "app@"+network+"("+address+")/shop", []step{{"", "stats", 1, "the DSN is for MySQL, but the server is PostgreSQL"}})
}
