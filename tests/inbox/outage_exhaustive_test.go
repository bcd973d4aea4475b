//go:build exhaustive

package inbox_test

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestConnectionLossAtEveryStatement(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		a.Webhook(webhook.GitHub(secret), storeEvent)
		faulty, link := a.overFaultyLink(inbox.Config{})
		endpoint := faulty.Webhook(webhook.GitHub(secret), storeEvent)
		var ids []string
		for _, fault := range []faultproxy.Fault{faultproxy.CutBefore, faultproxy.CutAfter} {
			for n := int64(1); ; n++ {
				var statements atomic.Int64
				link.Follow(cutStatement(n, fault, &statements))
				id := fmt.Sprintf("fault %d at statement %d", fault, n)
				ids = append(ids, id)
				deliver(t, endpoint, gitHubRequest(t, id, "{}")) // The endpoint retries, because GitHub does not.
				_ = faulty.RunOnce(t.Context())
				link.Follow(healthy)

				a.drain()
				a.requireOrders(ids...)
				a.requireEmpty()
				if statements.Load() < n {
					break
				}
			}
		}
	}, testdb.Server)
}

// cutStatement returns a plan that applies fault to the nth statement, and counts the statements.
func cutStatement(n int64, fault faultproxy.Fault, statements *atomic.Int64) faultproxy.Plan {
	return func(query string) faultproxy.Fault {
		if query != "" && query != faultproxy.Cancel && statements.Add(1) == n {
			return fault
		}
		return faultproxy.None
	}
}
