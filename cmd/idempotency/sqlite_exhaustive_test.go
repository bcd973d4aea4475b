//go:build exhaustive

package main

import (
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestCommandsWhileTheApplicationWrites(t *testing.T) {
	onSQLite(t, func(t *testing.T) {
		path := filepath.Join(t.TempDir(), "shop.db")
		createDatabase(t, path, "WAL")
		release := testsql.HoldKey(t, path, "shop", "held")

		impatient := path + "?_busy_timeout=1"
		runSteps(t, impatient, stepsFor(readingCommands, 0, ""))
		runSteps(t, impatient, []step{
			{"", "forget shop evt_1 --yes", 1, "database is locked|busy_timeout"},
			{"", "sweep", 0, "0 keys deleted|holds a lock"},
		})
		// retain retries a locked batch for half a minute before it fails.
		runStepsWithFrozenClock(t, impatient, []step{{"", "retain --source shop --retention 2d --yes", 1, "database is locked|busy_timeout"}})

		// The commands must succeed whenever the writer commits. The delay only makes it likely that they have to wait.
		time.AfterFunc(300*time.Millisecond, release)
		var all sync.WaitGroup
		for _, s := range []step{
			{"", "forget shop evt_1 --yes", 0, "Deleted the key"},
			{"", "retain --source shop --retention 2d --yes", 0, `keys of source "shop"`},
			{"", "migrate down --yes", 0, "00002_"},
		} {
			all.Go(func() { runSteps(t, path, []step{s}) })
		}
		all.Wait()
	})
}
