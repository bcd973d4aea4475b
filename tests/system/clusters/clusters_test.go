// Package clusters_test tests the library on three-node clusters, which it starts on the loopback interface. TestGalera
// needs MariaDB and Debian's galera-4, and the other tests need MySQL:
//
//	go -C tests/system test ./clusters -run Galera
//	tests/compat/with-server mysql 8 go -C tests/system test ./clusters -run Group
//
// It may import the MySQL driver and any package of the library, including internal ones.
package clusters_test

import (
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/mysqlserver"
)

func TestGalera(t *testing.T) {
	t.Parallel()
	c := start(t, mysqlserver.StartGalera)
	runWithManyWriters(t, c)
	c.run(t, "call in a transaction loses a conflict", testJoinedCallLoses)
	c.run(t, "call in a transaction after a conflict", testJoinedCallAfterConflict)
	c.run(t, "retry loop inside a handler", testRetryLoopEnds)
	c.run(t, "duplicates in transactions", testJoinedDuplicates)
	c.run(t, "doctor", func(t *testing.T, c cluster) {
		for _, db := range c.open(t) {
			assertDoctor(t, db, "galera")
		}
	})
	c.run(t, "pool is writable after an aborted read", testWritableAfterAbortedRead)
	c.run(t, "conflict while a query is prepared", testConflictWhilePreparing)
	c.run(t, "rollback at each prepared query", testRollbackAtEachPreparedQuery)
	c.run(t, "queries are checked only where needed", testQueriesAreCheckedPerPool)
	c.run(t, "checked statements are closed", testCheckedStatementsAreClosed)
	c.run(t, "checked queries keep their row counts", testChecksKeepRowCounts)
	c.run(t, "Add after an implicit commit", testAddAfterImplicitCommit)
	c.run(t, "caller cannot lose a write", testCallerCannotLoseAWrite)
	c.run(t, "conflict reaches a caller that interpolates", testConflictReachesAnInterpolatingCaller)
	c.run(t, "only callers that prepare are rejected", testOnlyPreparingCallersAreRejected)
	c.run(t, "contested events", testContestedEvents)
	c.run(t, "contested messages", testContestedMessages)
	c.run(t, "store contract", testStoreContract)
	c.run(t, "node outside the majority", testNodeOutsideMajority)
	c.run(t, "node killed and rejoined", testNodeKilledAndRejoined)
}

func TestMultiPrimaryGroup(t *testing.T) {
	t.Parallel()
	c := start(t, mysqlserver.StartMultiPrimaryGroup)
	runWithManyWriters(t, c)
	c.run(t, "lease of a migration", testMigrationLease)
	c.run(t, "calls in a transaction are rejected", testJoinedCallsAreRejected)
	c.run(t, "doctor", func(t *testing.T, c cluster) {
		for _, db := range c.open(t) {
			assertDoctor(t, db, "group-replication-multi-primary", "multi-primary")
		}
	})
	c.run(t, "node killed and rejoined", testNodeKilledAndRejoined)
}

func TestSinglePrimaryGroup(t *testing.T) {
	t.Parallel()
	c := start(t, mysqlserver.StartSinglePrimaryGroup)
	c.run(t, "doctor", func(t *testing.T, c cluster) {
		nodes := c.open(t)
		assertDoctor(t, nodes[0], "group-replication-single-primary")
		assertDoctor(t, nodes[1], "group-replication-single-primary", "replica")
	})
	c.run(t, "transaction too large", testTransactionTooLarge)
	c.run(t, "member leaves during a commit", testMemberLeavesDuringCommit)
	c.run(t, "primary switched", testPrimarySwitched)
	c.run(t, "doctor outside the group", testDoctorOutsideGroup)
}

func runWithManyWriters(t *testing.T, c cluster) {
	t.Helper()
	c.run(t, "loser is replayed", testLoserIsReplayed)
	c.run(t, "loser with a different payload", testLoserWithDifferentPayload)
	c.run(t, "DoValue discards the loser's value", testLoserValueIsDiscarded)
	c.run(t, "batch loses some keys", testBatchLosesSomeKeys)
	c.run(t, "conflict on another row", testConflictOnAnotherRow)
	c.run(t, "duplicates on all nodes", testDuplicatesOnAllNodes)
	c.run(t, "Settle races with other nodes", testSettleRacesWithOtherNodes)
	c.run(t, "WithBefore on a lagging node", testWithBeforeOnLaggingNode)
	c.run(t, "transaction too large", testTransactionTooLarge)
	c.run(t, "concurrent migrations", testConcurrentMigrations)
	c.run(t, "concurrent migrations of the inbox", testConcurrentInboxMigrations)
	c.run(t, "the manual's DSN for causal reads", testDocumentedCausalReads)
	c.run(t, "concurrent sweepers", testConcurrentSweepers)
}
