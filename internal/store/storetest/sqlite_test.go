package storetest_test

import (
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store/storetest"
)

func sqliteConfig() storetest.Config {
	return storetest.Config{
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
		},
	}
}
