package released

import (
	"strings"
	"testing"
)

// The keys and messages of earlier formats have no marks of their endpoint, so they deduplicate for every secret.
func TestStoredEventsOfAnyEndpoint(t *testing.T) {
	eachFormat(t, func(t *testing.T, release, current process) {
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
		current.requireSettled(2)
	}, "inbox")
}

// The last release replays keys with marks, and processes messages with them, as during a deploy or after a rollback.
func TestRollbackKeepsMarkedEvents(t *testing.T) {
	withLastRelease(t, func(t *testing.T, release, current process) {
		current.cli("migrate", "up", "--inbox")
		current.requireStripe("handle", "billing", "evt_1", "200")
		current.requireStripe("handle", "analytics", "evt_1", "500")
		current.requireStripe("store", "billing", "evt_2", "200")
		keys := current.db.snapshot(t, "idempotency_keys")

		release.requireStripe("handle", "billing", "evt_1", "200")
		release.cli("show", "stripe", "evt_1")
		current.db.requireUnchanged(t, keys)
		release.requireStripe("store", "billing", "evt_1", "200")
		release.requireStripe("store", "billing", "evt_2", "200")
		release.run("inbox", "stripe", "run", "billing")
		current.requireStripe("handle", "billing", "evt_2", "200")
		current.requireSettled(2)
	})
}

func (p process) requireStripe(action, secret, id, status string) {
	p.t.Helper()
	requireSame(p.t, status, strings.TrimSpace(p.run("inbox", "stripe", action, secret, id)))
}

// requireSettled checks that each event was processed once, and that the inbox is empty.
func (p process) requireSettled(events int) {
	p.t.Helper()
	requireEachOnce(p.t, p.db, events)
	if left := p.db.count(p.t, inboxTable); left != 0 {
		p.t.Errorf("%d messages are left in the inbox", left)
	}
}
