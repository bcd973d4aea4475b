//go:build exhaustive

package inbox_test

import (
	"context"
	"net/http"
	"strconv"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testpg"
)

// A service accepts two messages per second, and rejects the others with "Retry-After: 1". The inbox has the default
// Config. Instead of waiting for a second, the test moves every message forward by one.
func TestRetryAfterExampleSurvivesABurst(t *testing.T) {
	t.Parallel()
	testpg.Require(t)
	const (
		burst     = 200
		perSecond = 2
	)
	gormDB, in, done := openInbox()
	defer done()

	var accepted, allowance int
	rejection := &http.Response{Status: "429 Too Many Requests", Header: http.Header{"Retry-After": {"1"}}}
	in.HandleExternal("email", func(_ context.Context, _ string, message inbox.Message) (func(*gorm.DB) error, error) {
		if allowance == 0 {
			return nil, rateLimited(rejection, message)
		}
		allowance--
		accepted++
		return nil, nil
	})
	for i := range burst {
		check(in.Add(gormDB, inbox.Message{Source: "email", ID: strconv.Itoa(i)}))
	}

	for pending := int64(burst); pending > 0; {
		allowance = perSecond
		check(in.RunOnce(t.Context()))
		moved := gormDB.Exec("UPDATE idempotency_keys_inbox SET run_at = run_at - interval '1 second' WHERE run_at IS NOT NULL")
		check(moved.Error)
		pending = moved.RowsAffected
	}
	if accepted != burst {
		t.Errorf("%d of %d messages became dead letters", burst-accepted, burst)
	}
}
