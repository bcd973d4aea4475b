package released

import (
	"encoding/json"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// pairTest is a test in which a release and the checkout use one database.
type pairTest func(t *testing.T, release, current process)

// eachFormat runs a test for each of the writers that has the features, on each database that it supports.
func eachFormat(t *testing.T, test pairTest, features ...string) {
	t.Parallel()
	for _, v := range writers {
		if v.supports(features...) {
			v.eachDatabase(t, test)
		}
	}
}

// withLastRelease runs a test for the last release, on each database.
func withLastRelease(t *testing.T, test pairTest) {
	t.Parallel()
	lastRelease.eachDatabase(t, test)
}

// eachDatabase names its subtests DATABASE/RELEASE, so -run /mysql selects those on MySQL.
func (v version) eachDatabase(t *testing.T, test pairTest) {
	for dialect, create := range databases {
		if !v.supports(dialect) {
			continue
		}
		t.Run(dialect+"/"+v.name, func(t *testing.T) {
			t.Parallel()
			db := create(t)
			test(t, process{t: t, version: v, db: db}, process{t: t, version: head, db: db})
		})
	}
}

// The current code migrates and replays a table that a release created and filled, and its CLI lists every key.
func TestStoredKeys(t *testing.T) {
	eachFormat(t, func(t *testing.T, release, current process) {
		requireTakeover(t, release, current)

		var listed []any
		requireNoError(t, json.Unmarshal([]byte(list(t, head, current.db, "--limit", "1000")), &listed))
		if want := current.db.count(t, "idempotency_keys"); len(listed) != want {
			t.Errorf("the CLI lists %d keys, want %d", len(listed), want)
		}
	})
}

// Each version replays the other's keys, so a deploy can be rolled back, and then repeated.
func TestRollbackKeepsKeys(t *testing.T) {
	withLastRelease(t, func(t *testing.T, release, current process) {
		requireTakeover(t, current, release)
		current.requireReplayed(release.fill("second"))
	})
}

// requireTakeover checks that the second version replays the keys of the first without changing any column, including
// claimed_at and expires_at.
func requireTakeover(t *testing.T, first, second process) {
	db := first.db
	first.run("migrate")
	stored := first.fill("first")
	keys := db.snapshot(t, "idempotency_keys")

	second.run("migrate")
	second.requireReplayed(stored)
	db.requireUnchanged(t, keys)
}

// Deliveries work when the current code is deployed before its migrations have run, if the table has expiry times. Each workload
// starts a new process, so each entry point meets the outdated schema on its first call, for replays and for new events.
func TestStoredKeysBeforeMigrating(t *testing.T) {
	eachFormat(t, func(t *testing.T, release, current process) {
		release.run("migrate")
		oldEvents := release.fill("old")

		current.run("check")
		current.requireReplayed(oldEvents)
		newEvents := current.fill("new")
		current.fail("evt_before")
		current.requireReplayed(newEvents)
		if release.version == lastRelease { // Both versions run during a rolling deploy.
			release.requireReplayed(newEvents)
		}
		keys := current.db.snapshot(t, "idempotency_keys")

		current.run("migrate")
		current.requireReplayed(oldEvents)
		current.requireReplayed(newEvents)
		current.db.requireUnchanged(t, keys)
		current.fail("evt_after")
		requireListed(t, head, current.db, "evt_after")
	}, "expiry")
}

// An older table rejects each delivery, with the command that migrates it.
func TestStoredKeysWithoutExpiryNeedTheirMigration(t *testing.T) {
	eachFormat(t, func(t *testing.T, release, current process) {
		if release.supports("expiry") {
			t.Skip("the release's table has expiry times")
		}
		release.run("migrate")
		stored := release.fill("old")
		effects := current.db.count(t, "effects")

		for _, workload := range []string{"do", "batch"} {
			printed, err := output(current.command("deliver", workload, "new"))
			if err == nil || !strings.Contains(printed+err.Error(), "idempotency migrate up") {
				t.Errorf("%s returned %q and %v, want an error with the command", workload, printed, err)
			}
		}
		current.requireEffects(effects)

		current.run("migrate")
		current.requireReplayed(stored)
		current.fill("new")
	})
}

func TestStoredFailures(t *testing.T) {
	eachFormat(t, func(t *testing.T, release, current process) {
		if !release.supports(release.db.Name() + "_failures") {
			t.Skip("the release records no failures on this database")
		}
		requireFailureKept(t, release, current)
	})
}

func TestRollbackKeepsFailures(t *testing.T) {
	withLastRelease(t, func(t *testing.T, release, current process) { requireFailureKept(t, current, release) })
}

// requireFailureKept checks that a failure of the first version survives the second's migrations, and that its CLI lists it.
func requireFailureKept(t *testing.T, first, second process) {
	const id = "evt_failed"
	db := first.db
	first.run("migrate")
	first.fail(id)
	failures := db.snapshot(t, "idempotency_keys_failures")

	second.run("migrate")
	db.requireUnchanged(t, failures)
	requireListed(t, second.version, db, id)
}

// requireListed checks that a version's CLI lists an event as failed.
func requireListed(t *testing.T, reader version, db database, id string) {
	t.Helper()
	if listed := list(t, reader, db, "--failed"); !strings.Contains(listed, id) {
		t.Errorf("%s does not list the failure of %s: %s", reader.name, id, listed)
	}
}

// list returns the JSON that a version's CLI prints for the command list.
func list(t *testing.T, reader version, db database, flags ...string) string {
	t.Helper()
	cli := filepath.Join(reader.binDir, "idempotency")
	listed, err := output(exec.CommandContext(t.Context(), cli, append([]string{"list", "--json", "--dsn", db.dsn}, flags...)...))
	requireNoError(t, err)
	return listed
}
