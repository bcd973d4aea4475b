package tickets_test

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tickets"
)

const paidPage = "/?source=shopify&event=paid"

func TestRetryLastMovesAnEventOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, failure := range []error{errors.New("no such order"), idempotency.Permanent(errors.New("no such order"))} {
			i := newIncident(t)
			h := i.ui(allEnabled)
			i.deliverMessage(inbox.Message{Source: "shopify", ID: "paid", OrderingKey: "1234"}, failure)
			checkPages(t, h, []pageCheck{{target: paidPage, notWant: []string{"Retry last"}}})
			i.deliverMessage(inbox.Message{Source: "shopify", ID: "created", OrderingKey: "1234"}, nil)
			wantStatus(t, tickets.Handler(i.db), paidPage, http.StatusOK, "idempotency retry --last shopify paid")

			form := confirm(t, h, link(t, h, paidPage, "<main>", "Retry last"), "Retry 1 message last?")
			submit(t, h, form, "Moved and retried 1 message<", "Held back.")
			i.check(i.inbox.Add(i.db, inbox.Message{Source: "shopify", ID: "shipped", OrderingKey: "1234"}))
			submit(t, h, form, "Moved and retried 1 message<")
			submit(t, i.ui(allEnabled), form, "Nothing was left to retry last")
			clear(i.errors)
			i.work()
			if want := []string{"created", "paid", "shipped"}; !slices.Equal(i.processed, want) {
				t.Errorf("processed %q, want %q", i.processed, want)
			}
		}
	})
}

func TestRetryLastKeepsTheGuardsOfARetry(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.block("1234", "paid", "created")
		i.kill("shopify", "bug", "unordered")
		const target = "/?confirm=retry-last&dead&source=shopify"
		wantStatus(t, tickets.Handler(i.db), target+"&event=paid", http.StatusForbidden, "Actions are off")
		wantStatus(t, h, target, http.StatusBadRequest, "one whole event")
		wantStatus(t, h, target+"&event=paid&ordering_key=other", http.StatusBadRequest, "one whole event")
		wantStatus(t, h, target+"&event=unordered", http.StatusConflict, "cannot be retried last")
		wantStatus(t, h, target+"&event=created", http.StatusConflict, "cannot be retried last")

		i.backdate("failed_at", "paid")
		stale := confirm(t, h, target+"&event=paid", "Retry 1 message last?")
		i.block("1234", "paid")
		submit(t, h, stale, "Nothing was left")

		i.backdate("safe_until", "paid")
		form := confirm(t, h, target+"&event=paid", "Retry 1 message last?")
		submit(t, h, form, "Skipped 1 expired message", "Holds back")
		form.Set("force", "yes")
		submit(t, h, form, "Moved and retried 1 message<")

		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET running = TRUE, run_at = '2100-01-01 00:00:00.000000' WHERE event_id = 'paid'")
		w := serve(i.ui(allEnabled), newPost("/", form.Encode()))
		if w.Code != http.StatusConflict || !strings.Contains(w.Body.String(), "is running") {
			t.Errorf("got status %d for a running message, want 409:\n%s", w.Code, w.Body)
		}
	})
}
