package inbox_test

import (
	"context"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestReconnectingWorkersWarnOnce(t *testing.T) {
	t.Parallel()
	testdb.Require(t)
	for name, test := range map[string]struct{ maxIdle, warnings int }{
		"default idle limit":    {maxIdle: 2, warnings: 1},
		"sufficient idle limit": {maxIdle: 8},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testdb.Each(t, func(t *testing.T) {
				a := newApp(t, setup{inbox: inbox.Config{Workers: 1}})
				pool, err := a.db.DB()
				requireNoError(t, err)
				pool.SetMaxIdleConns(test.maxIdle)

				// Each call uses as many connections as three workers, whose overlap would depend on timing.
				a.HandleExternal(jobs, func(ctx context.Context, _ string, _ inbox.Message) (func(*gorm.DB) error, error) {
					for range 3 {
						conn, err := pool.Conn(ctx)
						if err != nil {
							return nil, err
						}
						defer conn.Close()
					}
					return nil, nil
				})
				a.addBacklog(60)
				stop := a.start()
				a.waitUntilNonePending()
				requireNoError(t, stop())

				a.requireLogged("SetMaxIdleConns", test.warnings)
				if idle := pool.Stats().Idle; idle > test.maxIdle {
					t.Errorf("got %d idle connections, so the application's limit of %d has changed", idle, test.maxIdle)
				}
			})
		})
	}
}
