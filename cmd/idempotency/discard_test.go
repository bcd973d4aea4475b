package main

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestDiscardNeverDeletesAPendingMessage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "a", "b", "mixed")
		i.deliver("shop", "later", "waiting")
		i.add("shop", "another payload", "mixed", "new")
		i.addFailure("shop", "direct", "timeout")
		i.run(
			lookupCase{args: words("discard", "waiting", "-y"), status: exitFailed, want: words("is pending")},
			lookupCase{args: words("discard", "new", "-y"), status: exitFailed, want: words("is pending")},
			lookupCase{args: words("discard", "mixed", "-y"), want: words("Discarded 1 dead letter.")},
			lookupCase{args: words("discard", "--all"), status: exitFailed, want: words("permanently deletes 2 dead letters", "dismisses 1 failure")},
			lookupCase{args: words("discard", "--all", "-y", "--json"), want: words(`"discarded"`, `"dead_letters": 2`, `"failures": 1`)},
			lookupCase{args: words("discard", "--all", "-y"), status: exitFailed, want: words("there are no dead letters or failures")},
		)
		i.assertState(incidentState{pending: 3})

		i.add("shop", "bug", "a") // No key was stored, so a redelivery is processed.
		i.fixAndAssertEffects("a", "mixed", "new")
		i.run(lookupCase{args: words("discard", "a", "-y"), status: exitFailed, want: words("has already been processed")})
	})
}

func TestDiscardSparesAMessageThatWasRetriedAfterTheCount(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "junk", "wanted")
		out, err := i.runAndReply("discard --all", func() string {
			i.run(lookupCase{args: words("retry", "wanted", "-y")})
			return "y"
		})
		if err != nil || !strings.Contains(out, "Discarded 1 dead letter.\nSkipped 1 event that changed") {
			t.Errorf("got error %v, want one of the two to be skipped\n%s", err, out)
		}
		i.fixAndAssertEffects("wanted")
	})
}

func TestDiscardDismissesFailuresWithoutAnInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		testsql.Exec(t, dsn, keys(t, "shop", 0)+testsql.InsertFailures(t,
			testsql.Failure{Source: "github", EventID: "guid 4711", Last: longAgo, Reason: "timeout"},
			testsql.Failure{Source: "shop", EventID: "settled", Last: longAgo, Reason: "no customer"},
			testsql.Failure{Source: "shop", EventID: "open", Last: longAgo, Reason: "timeout"},
		))
		runLookups(t, dsn, []lookupCase{
			{args: words("discard", "guid", "-y"), want: words("Discarded 1 failure."), unwanted: words("inbox")},
			{args: words("discard", "--error", "customer", "-y"), want: words("Discarded 1 failure.")},
			{args: words("discard", "--error", "customer", "-y"), status: exitFailed, want: words("there are no failures", "does not exist")},
			{args: words("list", "--failed"), want: words("open"), unwanted: words("guid", "settled")},
			{args: words("show", "shop", "evt_1")},
		})
	})
}
