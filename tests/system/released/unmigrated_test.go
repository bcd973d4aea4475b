package released

import "testing"

// Deliveries work when the current code is deployed before its migrations have run. Each workload starts a new
// process, so each entry point has to handle the outdated schema on its first call, for replays and for new events.
func TestUpgradeBeforeMigrating(t *testing.T) {
	eachRelease(t, func(t *testing.T, release, current process) {
		release.run("migrate")
		oldEvents := release.fill("old")

		if release.supports("expiry") { // Older tables lack a column, so the checks fail although deliveries work.
			current.run("check")
		}
		current.requireReplayed(oldEvents)
		newEvents := current.fill("new")
		current.fail("evt_failed")
		current.requireReplayed(newEvents)
		release.requireReplayed(newEvents) // Both versions run during a rolling deploy.
		keys := current.db.snapshot(t, "idempotency_keys")

		current.run("migrate")
		current.requireReplayed(oldEvents)
		current.requireReplayed(newEvents)
		current.db.requireUnchanged(t, keys)
	})
}

// The current code adds the failures table to a release's database. The release then still starts and delivers, and
// leaves the recorded failures as they are.
func TestUpgradeAddsTheFailuresTable(t *testing.T) {
	eachRelease(t, func(t *testing.T, release, current process) {
		release.run("migrate")
		current.run("migrate")
		current.fail("evt_failed")
		failures := current.db.snapshot(t, "idempotency_keys_failures")

		release.run("migrate")
		release.run("check")
		current.db.requireUnchanged(t, failures)
		current.requireReplayed(release.fill("old")) // This records more failures: the workloads include digest mismatches.
		requireListed(t, head, current.db, "evt_failed")
	})
}
