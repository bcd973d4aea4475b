//go:build exhaustive

package webhook_test

import (
	"fmt"
	"net/http"
	"sync"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// Events that share an earlier ID must not fail each other, because GitHub does not redeliver.
func TestConcurrentEventsSharingAnEarlierID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		handler := webhook.Handler(open(t), webhook.GitHub(secret), store)
		var hooks sync.WaitGroup
		for i := range 100 {
			hooks.Go(func() {
				id := fmt.Sprint(i / 5)
				hook := fmt.Sprint(i % 5)
				w := deliver(handler, "github", id, fmt.Sprintf(`{"id":"%s %s"}`, id, hook), "X-Github-Hook-Id", hook)
				if w.Code != http.StatusOK {
					t.Errorf("event %s, webhook %s: got %d %s, want 200", id, hook, w.Code, w.Body)
				}
			})
		}
		hooks.Wait()
	})
}
