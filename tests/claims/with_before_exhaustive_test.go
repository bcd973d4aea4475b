//go:build exhaustive

package claims

import (
	"context"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
)

func TestWaitForTheWriterRestartsAfterWithBefore(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, commit := fixture.OpenLockedWallet(t, fixture.DBOptions{})
		fixture.MustExec(t, db, "PRAGMA busy_timeout = 0")
		const wait = 2 * time.Second
		_, err := idempotency.Do(db, "s", "e", nil, fixture.WriteOrder, idempotency.WithWait(wait), idempotency.WithBefore(func(context.Context, string) error {
			time.Sleep(wait)
			time.AfterFunc(50*time.Millisecond, commit)
			return nil
		}))
		fixture.RequireNoError(t, err)
	}, testdb.SQLite)
}
