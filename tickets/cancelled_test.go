package tickets_test

import (
	"net/http"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestRetryOmitsCancelledMessagesUnlessTheyAreNamed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.kill("shopify", "bug", "failed")
		for _, id := range []string{"evt_a", "evt_b", "evt_c"} {
			i.check(i.inbox.Add(i.db, inbox.Message{Source: "shopify", ID: id}))
		}
		_, err := i.inbox.Cancel(t.Context(), inbox.Filter{Source: "shopify"})
		i.check(err)

		const all = "/?confirm=retry&dead"
		const omitted = "This omits 3 cancelled messages"
		checkPages(t, h, []pageCheck{{target: all, want: []string{omitted}}})
		submit(t, h, confirm(t, h, all, "Retry 1 dead letter?"), "Retried 1")
		i.wantDead("evt_a", "evt_b", "evt_c")
		wantStatus(t, h, all, http.StatusOK, "Nothing to retry")
		wantStatus(t, h, all, http.StatusOK, omitted)

		submit(t, h, confirm(t, h, link(t, h, "/?id=evt_a", "<main>", "Retry"), "Retry 1 dead letter?"), "Retried 1")
		group := link(t, h, "/?dead", "cancelled by an operator", "Retry")
		checkPages(t, h, []pageCheck{{target: group, want: []string{"This releases 2 cancelled messages"}}})
		submit(t, h, confirm(t, h, group, "Retry 2 dead letters?"), "Retried 2")
		i.wantDead()
	})
}
