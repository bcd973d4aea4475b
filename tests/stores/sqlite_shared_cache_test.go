package stores_test

import (
	"testing"

	purego "github.com/libtnb/sqlite"
	"gorm.io/driver/sqlite"

	"github.com/gorm-idempotency/idempotency"
)

// Only the duplicate's pool reads uncommitted rows, so the holder's connections show no sign of it.
func TestKeyInFlightIsNotReplayedByDirtyPoolOnSharedCache(t *testing.T) {
	backends := []backend{
		{name: "sqlite", dialector: sqlite.Open, dsn: fileDSN("cache=shared")},
		{name: "sqlite without cgo", dialector: purego.Open, dsn: fileDSN("cache=shared")},
	}
	forEachBackend(t, backends, func(t *testing.T, b backend) {
		holder, dsn := b.open(t)
		dirty := b.connect(t, dsn, idempotency.Config{})
		pool, err := dirty.DB()
		requireNoError(t, err)
		pool.SetMaxOpenConns(1)
		requireNoError(t, dirty.Exec("PRAGMA read_uncommitted = ON").Error)

		defer holdInFlight(t, holder, "e")()
		_, err = idempotency.Do(dirty, "shop", "e", nil, noEffect, idempotency.WithWait(0))
		assertError(t, err, idempotency.ErrInFlight, "")
	})
}
