package released

import (
	"os/exec"
	"path/filepath"
	"testing"
)

// A release starts, delivers and rolls back its own migrations on a database to which the current code has added the inbox.
func TestUpgradeAddsTheInboxTable(t *testing.T) {
	eachRelease(t, func(t *testing.T, release, current process) {
		migrate := func(v version, args ...string) {
			t.Helper()
			args = append([]string{"migrate", "--dsn", current.db.dsn}, args...)
			_, err := output(exec.CommandContext(t.Context(), filepath.Join(v.binDir, "idempotency"), args...))
			requireNoError(t, err)
		}
		release.run("migrate")
		migrate(head, "up", "--inbox")
		release.run("migrate")
		release.run("check")
		current.requireReplayed(release.fill("old"))

		if release.name == newestRelease().name { // An older one does not know the latest migration of the keys.
			migrate(release.version, "down", "--yes")
			migrate(release.version, "up")
		}
		migrate(head, "validate", "--inbox", "--strict")
	})
}
