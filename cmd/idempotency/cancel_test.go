package main

import (
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestCancelOfASelection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "later: bank is down", "failing", "old")
		i.add("shop", "bad", "a", "b")
		i.add("stripe", "good", "other")
		i.backdate("received_at", "old")
		i.run(
			lookupCase{args: words("cancel", "-y"), status: exitFailed, want: words("requires an event")},
			lookupCase{args: words("cancel", "--source", "", "-y"), status: exitFailed, want: words("the value is empty")},
			lookupCase{args: words("cancel", "--source", "shpo", "--all", "-y"), status: exitFailed, want: words("unknown source")},
			lookupCase{args: words("cancel", "--all"), status: exitFailed, want: words("This cancels 5 messages", "--yes")},
			lookupCase{args: words("cancel", "--error", "BANK", "--dry-run"), want: words("would cancel 2 messages.")},
			lookupCase{args: words("discard", "--all", "-y"), status: exitFailed, want: words("idempotency cancel")},
		)
		i.assertState(incidentState{pending: 5})

		recent := words("cancel", "--source", "shop", "--since", "1h", "-y")
		i.run(
			lookupCase{args: recent, want: words("Found 3 pending messages:\n  2  shop: (no failed attempt)\n  1  shop: later", "Cancelled 3 messages.")},
			lookupCase{args: recent, status: exitFailed, want: words("there are no pending messages", "a receipt time since")},
			lookupCase{args: words("list", "--dead"), want: words("3  cancelled by an operator")},
			lookupCase{args: words("show", "failing"), status: exitFailed, want: words("cancelled by an operator", "bank is down")},
		)
		i.fixAndAssertEffects("other")
		i.run(
			lookupCase{args: words("discard", "b", "-y"), want: words("Discarded 1 dead letter.")},
			lookupCase{args: words("retry", "--error", "cancelled by an operator", "-y"), want: words("Retried 2 dead letters.")},
			lookupCase{args: words("retry", "--all", "-y"), want: words("Retried 1 waiting message.")},
		)
		i.fixAndAssertEffects("other", "a", "failing", "old")
	})
}

func TestRetryOmitsCancelledMessagesUnlessTheyAreNamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shop", "the order was cancelled", "failed")
		i.add("shop", "bad", "a", "b")
		i.add("stripe", "bad", "other")
		const omitted = `2 messages that an operator has cancelled`
		const advice = `--error "cancelled by an operator"`
		i.run(
			lookupCase{args: words("cancel", "--all", "-y"), want: words("Cancelled 3 messages.")},
			lookupCase{args: words("list", "--dead", "--source", "shop"), want: words(omitted, advice)},
			lookupCase{args: words("retry", "--error", "cancelled", "--dry-run"), want: words("would retry 1 message.")},
			lookupCase{args: words("retry", "--source", "shop", "--all", "-y"), want: words(omitted, advice, "Retried 1 dead letter.")},
		)
		i.fixAndAssertEffects("failed")
		i.run(
			lookupCase{args: words("retry", "--source", "shop", "--all", "-y"), status: exitFailed, want: words("nothing was changed", omitted, advice)},
			lookupCase{args: words("retry", "--since", "1h", "-y"), status: exitFailed, want: words("3 messages that an operator has cancelled")},
			lookupCase{args: words("retry", "a", "-y"), want: words("Retried 1 dead letter."), unwanted: words(advice)},
			lookupCase{args: words("retry", "--source", "shop", "--error", "Cancelled by an operator", "-y"), want: words("Retried 1 dead letter.")},
		)
		i.fixAndAssertEffects("failed", "a", "b")
	})
}

func TestCancelReportsWhatItCouldNotStop(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		runSteps(t, dsn, []step{{args: "cancel --all -y", status: exitFindings, want: "does not exist"}})
		seedEveryState(t, dsn)
		runSteps(t, dsn, []step{
			{args: "cancel evt_processed -y", status: exitFailed, want: "has already been processed"},
			{args: "cancel evt_dead -y", status: exitFailed, want: "it is a dead letter"},
			{args: "cancel evt_failed -y", status: exitFailed, want: "only a pending message"},
			{args: "cancel evt_running -y", status: exitFailed, want: `Cancelled 0|Still running: event "evt_running"|still running: 1 message|--force`},
			{args: "cancel --source shop evt_stalled -y", want: "Cancelled 1 message."},
		})
		got := captureStreams(t, dsn, "cancel", "--all", "-y", "--json")
		const want = `"matched":{"pending_messages":2},"cancelled":{"pending_messages":1},"remaining":{"pending_messages":1},` +
			`"running":[{"source":"shop","event_id":"evt_running"}]`
		if got.status != exitFailed || !strings.Contains(strings.Join(strings.Fields(got.stdout), ""), want) {
			t.Errorf("got %+v, want status 1 and %s", got, want)
		}
		runSteps(t, dsn, []step{{args: "cancel --all --force -y", want: "Cancelled 1 message.|--force cancelled 1 running message"}})
	})
}
