//go:build exhaustive

package inbox_test

import (
	"context"
	"net/http"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/faultproxy"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// The endpoint retries for 30 seconds first.
func TestEndpointDoesNotAcknowledgeDuringAnOutage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		faulty, link := a.overFaultyLink(inbox.Config{})
		endpoint := faulty.Webhook(webhook.GitHub(secret), storeEvent)
		link.Follow(func(string) faultproxy.Fault { return faultproxy.CutBefore })
		requireStatus(t, serve(endpoint, gitHubRequest(t, "d1", "{}")), http.StatusInternalServerError)
		a.requireEmpty()
		if faulty.RunOnce(t.Context()) == nil {
			t.Error("RunOnce returned no error")
		}
	}, testdb.Server)
}

// The provider has left by the time that a connection is free.
func TestEndpointOutlastsABusyPool(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		pool, err := a.db.DB()
		requireNoError(t, err)
		pool.SetMaxOpenConns(1)
		busy, err := pool.Conn(t.Context())
		requireNoError(t, err)
		time.AfterFunc(9*time.Second, func() { _ = busy.Close() })
		waiting, leave := context.WithTimeout(t.Context(), time.Second)
		defer leave()

		deliver(t, a.Webhook(webhook.GitHub(secret), storeEvent), gitHubRequest(t, "d1", "{}").WithContext(waiting))
		a.runOnce()
		a.requireOrders("d1")
	})
}
