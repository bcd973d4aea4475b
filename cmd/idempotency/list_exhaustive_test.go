//go:build exhaustive

package main

import (
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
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
