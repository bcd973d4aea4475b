package clusters_test

import (
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/migrations"
)

const (
	inboxVersions   = "idempotency_goose_version_inbox"
	countLeases     = "SELECT COUNT(*) FROM " + inboxVersions + " WHERE tstamp > NOW()"
	countOrdering   = "SELECT COUNT(*) FROM " + inboxVersions + " WHERE version_id = 1002"
	forgetOrdering  = "DELETE FROM " + inboxVersions + " WHERE version_id = 1002"
	abandonTheLease = "UPDATE " + inboxVersions + " SET tstamp = NOW() + INTERVAL 15 MINUTE WHERE version_id = 0"
)

// openWithoutOrdering returns nodes on which the migration that alters the inbox is pending.
func (c cluster) openWithoutOrdering(t *testing.T) []*gorm.DB {
	t.Helper()
	nodes := c.openWithInbox(t)
	requireNoError(t, nodes[0].Exec(forgetOrdering).Error)
	requireNoError(t, nodes[0].Exec(`ALTER TABLE idempotency_keys_inbox DROP KEY ordering, DROP KEY running,
		DROP ordering_key, DROP ordering_position, DROP held_until`).Error)
	catchUp(t, nodes...)
	return nodes
}

func migrate(t *testing.T, db *gorm.DB) {
	t.Helper()
	if err := migrations.Up(t.Context(), poolOf(t, db), migrations.WithInbox()); err != nil {
		t.Error(err)
	}
}

// failToMigrate calls Up, and returns the text of its error.
func failToMigrate(t *testing.T, db *gorm.DB) string {
	t.Helper()
	err := migrations.Up(t.Context(), poolOf(t, db), migrations.WithInbox())
	if err == nil {
		t.Fatal("Up has succeeded, want an error")
	}
	return err.Error()
}

func testMigrationLease(t *testing.T, c cluster) {
	t.Run("concurrent runs", func(t *testing.T) {
		nodes := c.openWithoutOrdering(t)
		onEachNode(append(nodes, nodes...), func(_ int, db *gorm.DB) { migrate(t, db) })
		assertOnAllNodes(t, nodes, countOrdering, 1)
		assertOnAllNodes(t, nodes, countLeases, 0)
		assertOnAllNodes(t, nodes, "SELECT COUNT(*) FROM performance_schema.replication_group_members WHERE MEMBER_STATE = 'ONLINE'", 3)
	})
	t.Run("abandoned before the change", func(t *testing.T) {
		nodes := c.openWithoutOrdering(t)
		requireNoError(t, nodes[1].Exec(abandonTheLease).Error)
		failure := failToMigrate(t, nodes[1])
		assertOnAllNodes(t, nodes, countOrdering, 0)

		_, statement, _ := strings.Cut(failure, "end its lease with: ")
		requireNoError(t, nodes[1].Exec(statement).Error)
		migrate(t, nodes[1])
		assertOnAllNodes(t, nodes, countOrdering, 1)
	})
	t.Run("abandoned after the change", func(t *testing.T) {
		nodes := c.openWithInbox(t)
		requireNoError(t, nodes[1].Exec(forgetOrdering).Error)
		requireNoError(t, nodes[1].Exec(abandonTheLease).Error)
		migrate(t, nodes[1])
		assertOnAllNodes(t, nodes, countOrdering, 1)
	})
	t.Run("run gives up on a transaction", func(t *testing.T) {
		nodes := c.openWithoutOrdering(t)
		backup := nodes[0].Begin()
		defer backup.Rollback()
		requireNoError(t, backup.Exec("SELECT 1 FROM idempotency_keys_inbox").Error)
		failToMigrate(t, nodes[0])
		assertOnAllNodes(t, nodes, countOrdering, 0)
		assertOnAllNodes(t, nodes, countLeases, 0)
	})
	t.Run("sql_safe_updates without an index", func(t *testing.T) {
		nodes := c.openWithoutOrdering(t)
		requireNoError(t, nodes[0].Exec("ALTER TABLE "+inboxVersions+" DROP KEY version_id").Error)
		migrate(t, new(wire).connect(t, dsnOf(nodes[0])+"&sql_safe_updates=1", plainPool))
		assertOnAllNodes(t, nodes, countOrdering, 1)
		assertOnAllNodes(t, nodes, countLeases, 0)
	})
	t.Run("role without UPDATE", func(t *testing.T) {
		nodes := c.openWithoutOrdering(t)
		requireNoError(t, nodes[0].Exec("CREATE USER migrator@localhost").Error)
		requireNoError(t, nodes[0].Exec("GRANT CREATE, ALTER, SELECT, INSERT ON * TO migrator@localhost").Error)
		migrate(t, new(wire).connect(t, strings.Replace(dsnOf(nodes[0]), "root@", "migrator@", 1), plainPool))
		assertOnAllNodes(t, nodes, countOrdering, 1)
	})
}
