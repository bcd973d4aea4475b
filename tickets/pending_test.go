package tickets_test

import (
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tickets"
)

func TestOutageIsNoticedAsOneCauseAndRecovered(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.deliver("shopify", errors.New("order 1001: status 503"), "first")
		i.copyDeadLetter(1200)
		i.deliver("shopify", errors.New("order 1002: status 503"), "second")
		i.deliver("shopify", errors.New("order 1003: status 404"), "other")
		i.backdate("received_at", "first")

		pending := link(t, h, "/", "is still failing", "View the pending messages")
		checkPages(t, h, []pageCheck{
			{target: "/", want: []string{"1,203&nbsp;failing"}},
			{target: pending, want: []string{"<h2>1,203 pending messages<", "1,203 failing"}},
		})
		retry := link(t, h, pending, "order &lt;id&gt;: status 503", "Retry")
		submit(t, h, confirm(t, h, retry, "Retry 1,202 waiting messages?"), "Retried 1,202 messages<")
		i.wantIDs("idempotency_keys_inbox WHERE attempts > 0", "other")
	})
}

func TestCancelAnEventAGroupAndAPeriod(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.deliver("shopify", errors.New("gateway timeout"), "failing")
		for _, id := range []string{"single", "recent", "old", "running"} {
			i.check(i.inbox.Add(i.db, inbox.Message{Source: "shopify", ID: id}))
		}
		i.backdate("received_at", "old")
		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET running = TRUE, run_at = '2100-01-01 00:00:00.000000' WHERE event_id = 'running'")
		yesterday := time.Now().AddDate(0, 0, -1).Format(time.DateOnly)
		recent := "/?pending&since=" + yesterday

		readOnly := i.ui(tickets.Options{})
		wantStatus(t, readOnly, "/?confirm=cancel&pending", http.StatusForbidden, "Actions are off")
		wantStatus(t, readOnly, recent, http.StatusOK, "idempotency cancel --since "+yesterday)

		submit(t, h, confirm(t, h, link(t, h, "/?id=single", "<main>", "Cancel"), "Cancel 1 pending message?"), "Cancelled 1 message<", "by an operator")
		submit(t, h, confirm(t, h, link(t, h, "/?pending", "gateway timeout", "Cancel"), "Cancel 1 pending message?"), "Cancelled 1 message<")
		i.wantDead("failing", "single")
		form := confirm(t, h, link(t, h, recent, "<main>", "Cancel all matching"), "Cancel 1 pending message?")
		submit(t, h, form, "Cancelled 1 message<", "Still pending: 1 message")
		i.wantDead("failing", "recent", "single")
		checkPages(t, h, []pageCheck{{target: "/?confirm=retry&dead", want: []string{"This omits", ">3 cancelled messages<"}}})
	})
}

func TestKilledWorkersMessageIsWaitingForAWorker(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.deliver("shopify", errors.New("bug"), "killed")
		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET running = TRUE")
		wantStatus(t, h, "/?id=killed", http.StatusOK, "An attempt is running")
		i.backdate("run_at", "killed")
		wantStatus(t, h, "/?id=killed", http.StatusOK, "waiting for a worker")
		wantStatus(t, h, "/?source=shopify", http.StatusOK, ">pending<")
	})
}
