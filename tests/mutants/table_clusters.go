package main

// clusterMutants cover Citus, Galera and Group Replication. Their tests need no cluster.
var clusterMutants = []mutant{
	{
		name:  "unknown-outcome-is-replayed",
		file:  "internal/delivery/cluster.go",
		old:   "!errors.Is(result.Err, store.ErrOutcomeUnknown)",
		new:   "!errors.Is(result.Err, store.ErrSchema)",
		pkg:   "internal/delivery",
		tests: []string{"TestFailureWithoutAKnownWinnerIsReturned"},
	},
	{
		name:  "batch-stops-after-losing-keys",
		file:  "internal/delivery/cluster.go",
		old:   "a.lostKeys = len(lost) > 0",
		new:   "a.lostKeys = false",
		pkg:   "internal/delivery",
		tests: []string{"TestBatchContinuesWithoutTheKeysThatItLost"},
	},
	{
		name:  "unsafe-savepoint-is-set",
		file:  "internal/store/mysql/cluster.go",
		old:   "b.params.InCallerTx && b.cluster() == store.MultiPrimaryGroup",
		new:   "false",
		pkg:   "internal/store/mysql",
		tests: []string{"TestOnlyUnsafeSavepointsAreRejected"},
	},
	{
		name:      "hidden-rollback-goes-unnoticed",
		file:      "internal/store/mysql/galera.go",
		old:       "if !isOpen {",
		new:       "if false {",
		pkg:       "tests",
		tests:     []string{"TestHiddenRollbackIsAConflict"},
		databases: "mysql",
	},
	{
		name:  "shard-locks-stay-disabled",
		file:  "internal/store/postgres/batch.go",
		old:   `t.executor.Exec(t.ctx, "claim keys", restoreShardLocks)`,
		new:   `t.executor.Exec(t.ctx, "claim keys", disableShardLocks)`,
		pkg:   "tests",
		tests: []string{"TestBatchDisablesShardLocksOnlyForItsClaim"},
	},
	{
		name:  "distributed-table-counts-as-small",
		file:  "migrations/postgres_citus.go",
		old:   "check+smallTableCheck",
		new:   "check[:0]+smallTableCheck",
		pkg:   "tests",
		tests: []string{"TestMigrationTreatsDistributedTableAsLarge"},
	},
	{
		name:  "distributed-table-is-not-detected",
		file:  "internal/store/postgres/sweep.go",
		old:   "distributed: true",
		new:   "distributed: false",
		pkg:   "internal/store/storetest",
		tests: []string{"TestContractOnSimulatedCitus"},
	},
}
