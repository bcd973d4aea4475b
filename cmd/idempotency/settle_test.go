package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestSettleEndsAFailureAndADeadLetter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "bug", "dead", "other")
		i.addFailure("shop", "failed", "timeout")
		body := filepath.Join(t.TempDir(), "body")
		i.check(os.WriteFile(body, []byte("anything"), 0o600))
		i.run(
			lookupCase{args: words("show", "failed"), status: exitFailed, want: words("idempotency settle shop failed")},
			lookupCase{
				args: words("settle", "shop", "dead", "failed"), status: exitFailed,
				want: words("nothing was changed", "This settles 2 events", "For 91d", "deletes 1 payload"), unwanted: words("typo"),
			},
			lookupCase{args: words("settle", "shop", "dead", "failed", "dead", "-y"), want: words(`Settled 2 events of source "shop".`)},
			lookupCase{args: words("list", "--failed"), want: words("other"), unwanted: words("timeout")},
			lookupCase{args: words("show", "dead"), want: words("settled at 20", "without running a handler")},
			lookupCase{args: words("show", "dead", "--json"), want: words(`"settled_at": "20`, `"digest": null`)},
			lookupCase{args: words("show", "dead", "--body", body), want: words("every payload is a duplicate")},
			lookupCase{args: words("settle", "shop", "dead"), status: exitFailed, want: words("was already settled at", "do not correct it again")},
		)
		i.add("shop", "another payload", "dead", "failed")
		i.fixAndAssertEffects()

		i.run(lookupCase{args: words("forget", "shop", "dead", "-y")})
		i.add("shop", "another payload", "dead")
		i.fixAndAssertEffects("dead")
	})
}

func TestSettleWarnsOfATypoBeforeItAsks(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.addFailure("github", "guid 4711", "timeout")
		out, err := i.runAndReply("settle github gudi", func() string { return "n" })
		beforeQuestion, _, asked := strings.Cut(strings.Join(strings.Fields(out), " "), "Continue?")
		if err == nil || !asked || !strings.Contains(beforeQuestion, "may be a typo") {
			t.Errorf("got error %v, want a warning and a declined question\n%s", err, out)
		}
		i.deliver("shop", "bug", "dead 7")
		padded := slices.Concat(words("settle", "github", "-y"), incidentIDs(2*maxCheckedWithYes), words("zzz "))
		i.run(
			lookupCase{args: words("settle", "github", "guid", "-y"), status: exitFailed, want: words(`the stored event "guid 4711"`)},
			lookupCase{args: words("settle", "GitHub", "guid 4711", "-y"), status: exitFailed, want: words(`of source "github" has not been`)},
			lookupCase{args: words("settle", "shop", "new", "dead", "-y"), status: exitFailed, want: words(`"dead 7"`)},
			lookupCase{args: words("settle", "github", `"a"`, "-y"), status: exitFailed, want: words("spaces or quotes")},
			lookupCase{args: padded, status: exitFailed, want: words(`"zzz "`, "spaces or quotes")},
			lookupCase{args: words("settle", "github", "guid 4711", "line\r", "-y"), status: exitFailed, want: words(`"line\r"`, "control character")},
			lookupCase{args: words("settle", "github", "guid 4711", "(no valid ID)", "-y"), status: exitFailed, want: words("discard")},
			lookupCase{args: words("settle", "github"), status: exitFailed, want: words("at least one ID")},
		)
		if keys := i.count("idempotency_keys"); keys != 0 {
			t.Errorf("got %d keys, want none", keys)
		}
	})
}

func TestSettleSaysWhoWasFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "later", "running")
		i.add("shop", "payload", "late")
		out, err := i.runAndReply("settle shop late", func() string {
			i.fixAndAssertEffects("late")
			return "y"
		})
		if err == nil || !strings.Contains(out, "was already processed at") || strings.Contains(out, "Settled") {
			t.Errorf("got error %v, want the delivery to win\n%s", err, out)
		}

		i.exec("UPDATE idempotency_keys_inbox SET running = TRUE")
		var results []settleResult
		mixed := captureStreams(t, i.dsn, "settle", "shop", "late", "new", "-y", "--json")
		i.check(json.Unmarshal([]byte(mixed.stdout), &results))
		if mixed.status != exitFailed || len(results) != 2 || results[0].Settled || results[0].ClaimedAt == nil || !results[1].Settled {
			t.Errorf("got status %d and %+v, want 1, and only the second event to be settled", mixed.status, results)
		}
		i.run(lookupCase{
			args: words("settle", "shop", "running", "newer", "-y"), status: exitFailed,
			want: words(`Not settled: event "running"`, "Settled 1 event", "cancel the message with --force"),
		})
		i.assertState(incidentState{pending: 1})
	})
}

func TestSettleRejectsThePartialIDOfAProcessedEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.add("shop", "payload", "guid 77")
		i.fixAndAssertEffects("guid 77")
		i.run(lookupCase{args: words("settle", "shop", "guid", "-y"), status: exitFailed, want: words(`"guid 77"`, "was claimed at")})
	})
}

func TestImportCanBeRepeated(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.addFailure("shop", "padded ", "timeout")
		args := slices.Concat(words("settle", "shop", "-y", "padded ", `order "12"`), incidentIDs(598))
		i.run(
			lookupCase{args: args, want: words("Settled 600 events")},
			lookupCase{args: args, want: words("Unchanged: 590 more events"), unwanted: words("Settled ")},
		)
	})
}

func TestSettleTakesALongerRetention(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		runLookups(t, dsn, []lookupCase{
			{args: words("settle", "shop", "a", "--retention", "1d"), status: exitFailed, want: words("For 91d"), unwanted: words("inbox")},
			{args: words("settle", "shop", "a", "--retention", "200d", "-y"), unwanted: words("inbox")},
		})
		var shown description
		captureStreams(t, dsn, "show", "shop", "a", "--json").decode(t, &shown)
		if got := shown.SweptAfter.Sub(*shown.SettledAt).Round(time.Minute); got != 200*day {
			t.Errorf("got a retention of %v, want 200 days", got)
		}
	})
}

func TestDiscardPointsToSettle(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.addFailure("shop", "failed", "timeout")
		want := words("still runs the handler", "idempotency settle")
		i.run(
			lookupCase{args: words("discard", "failed"), status: exitFailed, want: want},
			lookupCase{args: words("discard", "failed", "--dry-run"), want: want},
			lookupCase{args: words("discard", "failed", "-y"), want: want},
		)
	})
}
