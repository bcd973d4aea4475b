package inbox_test

import (
	"context"
	"os"
	"regexp"
	"testing"
	"testing/synctest"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// processMessages is a copy of the function in docs/operations.md.
func processMessages(ctx context.Context, in *inbox.Inbox) error {
	ctx, cancel := context.WithTimeout(ctx, 50*time.Second)
	defer cancel()
	err := in.RunOnce(ctx)
	if ctx.Err() != nil {
		return nil // The next request continues with the backlog.
	}
	return err
}

func TestManualPrintsTheTestedScheduledRequest(t *testing.T) {
	t.Parallel()
	manual, err := os.ReadFile("../../docs/operations.md")
	requireNoError(t, err)
	source, err := os.ReadFile("scheduled_test.go")
	requireNoError(t, err)
	function := regexp.MustCompile(`(?ms)^func processMessages.*?^}`)
	requireEqual(t, "the manual's function", string(function.Find(manual)), string(function.Find(source)))
}

// A platform kills the process when the invocation's context ends. The clock is simulated, and stops during I/O.
func TestScheduledRequestReturnsBeforeThePlatformsTimeout(t *testing.T) {
	t.Parallel()
	const shutdownTimeout = 5 * time.Second
	untilTheEnd := func(ctx context.Context, in *inbox.Inbox) error { return in.RunOnce(ctx) }
	for name, c := range map[string]struct {
		request         func(context.Context, *inbox.Inbox) error
		shutdownTimeout time.Duration
		call            time.Duration
		wantKilled      bool
		wantOrders      int64
	}{
		"as documented":             {request: processMessages, shutdownTimeout: shutdownTimeout, call: 9 * time.Second, wantOrders: 6},
		"as documented, slow calls": {request: processMessages, shutdownTimeout: shutdownTimeout, call: 40 * time.Second, wantOrders: 1},
		"the invocation's context":  {request: untilTheEnd, shutdownTimeout: shutdownTimeout, call: 9 * time.Second, wantKilled: true},
		"no ShutdownTimeout":        {request: processMessages, call: 40 * time.Second, wantKilled: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				database := testdb.Of(t)
				dsn := database.InboxDSN(t)
				synctest.Test(t, func(t *testing.T) {
					config := inbox.Config{MaxAttempts: 1, ShutdownTimeout: c.shutdownTimeout}
					a := newAppOn(t, dsn, setup{inbox: config, dialector: database.Dialector})
					a.HandleExternal(jobs, func(ctx context.Context, _ string, m inbox.Message) (func(*gorm.DB) error, error) {
						select {
						case <-time.After(c.call):
							return func(tx *gorm.DB) error { return storeMessage(tx, m) }, nil
						case <-ctx.Done():
							return nil, ctx.Err()
						}
					})
					const backlog = 10
					a.addBacklog(backlog)

					invocation, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					err := c.request(invocation, a.Inbox)
					requireEqual(t, "killed", invocation.Err() != nil, c.wantKilled)
					if c.wantKilled {
						return
					}
					requireNoError(t, err)
					requireEqual(t, "orders", a.count("orders"), c.wantOrders)
					a.requireCounts(backlog-c.wantOrders, 0)
				})
			}, testdb.SQLite)
		})
	}
}
