package storetest_test

import (
	"database/sql"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/store/backends"
	"github.com/gorm-idempotency/idempotency/internal/store/storetest"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/pipeline"
)

// configs has what is specific to each database, by the name of its GORM dialect.
var configs = map[string]storetest.Config{
	"postgres": {
		TimeValue: func(at time.Time) any { return at },
		Statements: storetest.Statements{
			ShortLockWait: "SET lock_timeout = '20ms'",
			LockTable:     "BEGIN; LOCK TABLE idempotency_keys",
			UnlockTable:   "ROLLBACK",
			Interrupted:   "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(60)",
			Analyze:       "ANALYZE idempotency_keys",
		},
		Capabilities: storetest.Capabilities{
			PeekSeesHolderAt:       []sql.IsolationLevel{sql.LevelReadCommitted, sql.LevelDefault},
			SweepCanInterruptClaim: true,
			EnforcesReadOnly:       true,
			ReportsTxIsolation:     true,
			KeysWithoutExpiry:      true,
			FailureLog:             true,
		},
	},
	"mysql": {
		TimeValue: func(at time.Time) any { return at },
		Statements: storetest.Statements{
			// MySQL's shortest wait is one second. MariaDB, which executes the comment, also accepts zero, but with that
			// as its wait for rows, SKIP LOCKED fails with error 1180.
			ShortLockWait: "SET innodb_lock_wait_timeout = 1, lock_wait_timeout = 1 /*M! - 1*/",
			LockTable:     "LOCK TABLES idempotency_keys WRITE",
			UnlockTable:   "UNLOCK TABLES",
			Interrupted:   "KILL QUERY CONNECTION_ID()",
			Analyze:       "ANALYZE TABLE idempotency_keys",
		},
		Capabilities: storetest.Capabilities{
			PeekSeesHolderAt:         []sql.IsolationLevel{sql.LevelReadCommitted},
			ChecksKeyWithoutResponse: true,
			EnforcesReadOnly:         true,
			ConcurrentSweeps:         true,
			UnsupportedAdmin: []string{
				"ListKeys", "ListFailures", "Sources", "SourcesInFlight", "CountByHour", "Stats", "Storage", "SetRetention",
			},
		},
	},
	"sqlite": {
		TimeValue: func(at time.Time) any { return at.UTC().Format("2006-01-02 15:04:05.000000") },
		Statements: storetest.Statements{
			ShortLockWait: "PRAGMA busy_timeout = 1",
			LockTable:     "BEGIN IMMEDIATE",
			UnlockTable:   "ROLLBACK",
			Interrupted:   "PRAGMA max_page_count = 1; CREATE TABLE too_large AS SELECT zeroblob(1000000)",
			Analyze:       "ANALYZE idempotency_keys",
		},
		Capabilities: storetest.Capabilities{
			ChecksKeyWithoutResponse: true,
			UnsupportedAdmin: []string{
				"ListKeys", "ListFailures", "Sources", "SourcesOf", "SourcesInFlight", "Holder", "CountByHour", "Stats",
				"Storage", "SetRetention",
			},
		},
	},
}

func TestContract(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) { run(t, testdb.Of(t)) })
}

func TestContractPipelined(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		database := testdb.Of(t)
		database.Dialector = func(dsn string) gorm.Dialector { return pipeline.Open(dsn) }
		run(t, database)
	}, testdb.PostgreSQL)
}

func TestEveryBackendHasConfig(t *testing.T) {
	t.Parallel()
	for name := range backends.New(store.Table{Name: store.DefaultTable}) {
		if _, ok := configs[name]; !ok {
			t.Errorf("got no config for the backend %q, want one", name)
		}
	}
}

func run(t *testing.T, database testdb.Database) {
	config := configs[database.Name]
	config.NewStore = func(table store.Table) store.Store { return backends.New(table)[database.Name] }
	config.NewDatabase = func(t *testing.T) gorm.Dialector { return database.Dialector(database.DSN(t)) }
	storetest.Run(t, config)
}
