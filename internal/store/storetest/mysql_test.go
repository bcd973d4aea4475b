package storetest_test

import (
	"database/sql"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store/storetest"
)

func mysqlConfig() storetest.Config {
	return storetest.Config{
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
			RollsBackReads:           true,
			ConcurrentSweeps:         true,
		},
	}
}
