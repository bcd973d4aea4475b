//go:build exhaustive

package tests

import (
	"context"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestWaitForTheWriterRestartsAfterWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, commit := openLockedWallet(t, dbOptions{})
		mustExec(t, db, "PRAGMA busy_timeout = 0")
		const wait = 2 * time.Second
		_, err := idempotency.Do(db, "s", "e", nil, writeOrder, idempotency.WithWait(wait), idempotency.WithBefore(func(context.Context, string) error {
			time.Sleep(wait)
			time.AfterFunc(50*time.Millisecond, commit)
			return nil
		}))
		requireNoError(t, err)
	}, testdb.SQLite)
}
