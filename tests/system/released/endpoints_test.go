package released

import (
	"strings"
	"testing"
)

// The keys and messages of earlier formats have no marks of their endpoint, so they deduplicate for every secret.
func TestStoredEventsOfAnyEndpoint(t *testing.T) {
	eachFormat(t, func(t *testing.T, release, current process) {
		if release.supports("marks") {
			t.Skip("the release marks its keys")
		}
		release.cli("migrate", "up", "--inbox")
		release.requireStripe("handle", "old", "evt_1", "200")
		release.requireStripe("store", "old", "evt_2", "200")

		current.cli("migrate", "up", "--inbox")
		current.run("inbox", "stripe", "run", "new")
		for _, id := range []string{"evt_1", "evt_2"} {
			current.requireStripe("handle", "new", id, "200")
			current.requireStripe("store", "new", id, "200")
		}
		current.run("inbox", "stripe", "run", "new")
		current.requireProcessedOnce(2)
	}, "inbox")
}

func TestStoredMarkedEvents(t *testing.T) { eachFormat(t, requireMarksKept, "marks") }

func TestRollbackKeepsMarkedEvents(t *testing.T) {
	withLastRelease(t, func(t *testing.T, release, current process) { requireMarksKept(t, current, release) })
}

// requireMarksKept checks that the keys and messages of the first version deduplicate in the second, but only for their own endpoint.
func requireMarksKept(t *testing.T, first, second process) {
	first.cli("migrate", "up", "--inbox")
	first.requireStripe("handle", "billing", "evt_1", "200")
	first.requireStripe("store", "billing", "evt_2", "200")
	keys := first.db.snapshot(t, "idempotency_keys")

	second.cli("migrate", "up", "--inbox")
	second.requireStripe("handle", "billing", "evt_1", "200")
	second.requireStripe("handle", "analytics", "evt_1", "500")
	second.cli("show", "stripe", "evt_1")
	second.db.requireUnchanged(t, keys)
	second.requireStripe("store", "billing", "evt_1", "200")
	second.requireStripe("store", "billing", "evt_2", "200")
	second.run("inbox", "stripe", "run", "billing")
	first.requireStripe("handle", "billing", "evt_2", "200")
	second.requireStripe("handle", "analytics", "evt_2", "500")
	second.requireProcessedOnce(2)
}

func TestLastReleaseReplaysSettledEvents(t *testing.T) {
	withLastRelease(t, func(t *testing.T, release, current process) {
		current.cli("migrate", "up", "--inbox")
		release.requireStripe("store", "billing", "evt_1", "200")
		current.cli("settle", "--yes", "stripe", "evt_1")

		release.requireStripe("handle", "billing", "evt_1", "200")
		release.requireStripe("handle", "analytics", "evt_1", "200")
		release.requireStripe("store", "billing", "evt_1", "200")
		release.run("inbox", "stripe", "run", "billing")
		release.cli("show", "stripe", "evt_1")
		release.requireProcessedOnce(0)
	})
}

func TestStoredRefusedWebhooks(t *testing.T) { eachFormat(t, requireRefusalsKept, "refusals") }

func TestRollbackKeepsRefusedWebhooks(t *testing.T) {
	withLastRelease(t, func(t *testing.T, release, current process) { requireRefusalsKept(t, current, release) })
}

// requireRefusalsKept checks that the second version lists the verified webhooks that the first has refused for their lack of an ID,
// and counts its own in the same row.
func requireRefusalsKept(t *testing.T, first, second process) {
	const noID = ""
	first.cli("migrate", "up", "--inbox")
	first.requireStripe("handle", "billing", noID, "400")
	first.requireStripe("store", "billing", noID, "400")
	failures := first.db.snapshot(t, "idempotency_keys_failures")

	second.cli("migrate", "up", "--inbox")
	second.db.requireUnchanged(t, failures)
	requireListed(t, second.version, second.db, "(no valid ID)")
	second.requireStripe("handle", "billing", noID, "400")
	if rows := second.db.count(t, "idempotency_keys_failures WHERE times = 3"); rows != 1 {
		t.Errorf("got the failures %s, want one that has occurred 3 times", list(t, second.version, second.db, "--failed"))
	}
}

func (p process) requireStripe(action, secret, id, status string) {
	p.t.Helper()
	requireSame(p.t, status, strings.TrimSpace(p.run("inbox", "stripe", action, secret, id)))
}

// requireProcessedOnce checks that each event was processed once, and that the inbox is empty.
func (p process) requireProcessedOnce(events int) {
	p.t.Helper()
	requireEachOnce(p.t, p.db, events)
	if left := p.db.count(p.t, inboxTable); left != 0 {
		p.t.Errorf("%d messages are left in the inbox", left)
	}
}
