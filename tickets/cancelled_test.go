package tickets_test

import (
	"errors"
	"net/http"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tickets"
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
		const omitted = ">3 cancelled messages</a>"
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

func TestBannerLeadsToExactlyTheCancelledMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("shopify", "bug", "dead-1", "dead-2", "dead-3")
		i.deliver("shopify", errors.New("gateway timeout"), "mine-1")
		i.cancel("shopify", "earlier")
		i.queue("shopify", "mine-2")
		b := newTab(t, i.ui(onlyActions))
		b.open("?pending&source=shopify").click("Cancel all matching").confirm().click("View the cancelled messages")
		i.cancel("shopify", "later")

		b.open("?"+b.location.RawQuery).lists("mine-1", "mine-2").shows("2 cancelled messages", "cancelled by an operator").lacks("gateway")
		b.click("Discard all matching").shows("Discard 2 cancelled messages?").confirm().shows("Discarded 2 messages").lists()
		i.wantDead("dead-1", "dead-2", "dead-3", "earlier", "later")
		if want := "only_cancelled=true"; !strings.Contains(i.log.String(), want) {
			t.Errorf("got a log without %q:\n%s", want, &i.log)
		}
	})
}

func TestBannerCoversEveryBatchOfACancellation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.queue("shopify", "original")
		i.copyDeadLetter(599)
		b := newTab(t, i.ui(onlyActions))
		b.open("?pending").click("Cancel all").confirm().click("View the cancelled messages")
		b.click("Retry all matching").confirm().shows("Retried 600 messages")
		i.wantDead()
	})
}

func TestRetryThatOmitsCancelledMessagesLinksToThem(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		ids := numbered("evt_", 5)
		i.cancel("shopify", ids...)
		i.cancel("github", "other-source")
		b := newTab(t, i.ui(onlyActions))
		b.open("?dead&source=shopify").click("Retry all matching").shows("Nothing to retry").lacks("with the error")
		b.click("5 cancelled messages").lists(ids...).click("Retry all matching").confirm().shows("Retried 5 messages")
		i.wantDead("other-source")
	})
}

func TestCancelledMessageIsNotShownAsFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shopify", errors.New("gateway timeout"), "evt_failing")
		i.queue("shopify", "evt_fresh")
		_, err := i.inbox.Cancel(t.Context(), inbox.Filter{Source: "shopify"})
		i.check(err)
		b := newTab(t, i.ui(onlyActions))
		b.search("evt_fresh").shows("Cancelled.", "Cancelled message").lacks("Fix the cause", "Last error", "Last failure", "error is hidden")
		b.search("evt_failing").shows("Cancelled.", "error is hidden").lacks("Fix the cause", "gateway")
		for _, query := range []string{"?id=evt_", "?source=shopify"} {
			if b.open(query).lacks("gateway"); strings.Count(b.main(), ">cancelled<") != 2 {
				t.Errorf("%s: got a page without two cancelled messages:\n%s", query, b.main())
			}
		}
		newTab(t, i.ui(allEnabled)).search("evt_failing").shows("Cancelled.", "gateway timeout")
	})
}

func TestDeadLettersAreFilteredByState(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("shopify", "bug", "dead-1", "dead-2")
		i.cancel("shopify", "stopped")
		for _, options := range []tickets.Options{noneEnabled, onlyActions, allEnabled} {
			b := newTab(t, i.ui(options))
			b.open("?dead&state=").shows("3 dead letters").click("1 cancelled").lists("stopped").lacks("idempotency discard")
			b.open("?dead&state=failed").lists("dead-1", "dead-2").lacks("idempotency discard")
		}
		h := i.ui(onlyActions)
		for _, query := range []string{"dead&state=canceled", "dead&state=failed&state=cancelled", "pending&state=cancelled", "failed&state=failed"} {
			wantStatus(t, h, "/?"+query, http.StatusBadRequest, "state")
		}

		b := newTab(t, h)
		b.open("?dead").click("Discard all").shows("This includes 1 cancelled message")
		b.open("?dead&state=failed").click("Discard all matching").lacks("This includes").confirm().shows("Discarded 2 messages")
		i.wantDead("stopped")
	})
}

func TestHandlersErrorCannotImitateACancellation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		const reason = "cancelled by an operator"
		ids := numbered("failed-", 5)
		for n, text := range []string{reason, reason + "\n\nThe previous error was: secret", reason + "\nsecret", " " + reason, reason + " secret"} {
			i.kill("shopify", text, ids[n])
		}

		// The last release stores a handler's error unchanged.
		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET last_error = '"+reason+"\nsecret' WHERE event_id = 'failed-002'")
		b := newTab(t, i.ui(onlyActions))
		b.open("?dead&state=cancelled").lists()
		b.open("?dead").lists(ids...).lacks("secret", "cancelled")
		b.click("Retry all").confirm().shows("Retried 5 messages")
	})
}
