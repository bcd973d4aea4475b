package storetest_test

import (
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store/storetest"
)

func postgresConfig() storetest.Config {
	return storetest.Config{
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
			RollsBackReads:         true,
			ReportsTxIsolation:     true,
		},
	}
}
