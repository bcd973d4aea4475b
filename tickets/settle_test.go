package tickets_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestSettleEachKindOfEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		b := newTab(t, i.ui(onlyActions))
		const deletion = "payloads are deleted permanently"
		for id, consequence := range map[string]string{"evt_1": "The failure is dismissed", "sh-2": deletion, "sh-waiting": deletion} {
			b.search(id).click("Settle").shows("Settle this event?", "For 91 days", consequence)
			b.confirm().shows("Settled the event", "without running a handler").lacks("Resolving the event by hand")
		}
		i.wantIDs("idempotency_keys", "evt_1", "sh-2", "sh-waiting")
		i.wantIDs("idempotency_keys_inbox", "gh-1 77", "gh-2 77", "sh-1", "sh-3")
		b.open("?failed").lists("evt_2", "evt_3")
		if want := `settle kind=failed source="stripe" event="evt_1"`; !strings.Contains(i.log.String(), want) {
			t.Errorf("got a log without %q:\n%s", want, &i.log)
		}

		clear(i.errors)
		i.queue("shopify", "sh-2", "sh-waiting")
		i.work()
		if len(i.processed) > 0 {
			t.Errorf("the settled events %q were processed", i.processed)
		}
	})
}

func TestSettleReportsADeliveryThatWasFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		b := newTab(t, i.ui(onlyActions))
		processed := b.search("sh-2").click("Settle").form()
		running := b.search("sh-waiting").click("Settle").form()

		clear(i.errors)
		_, err := i.inbox.Retry(t.Context(), inbox.Filter{Source: "shopify", ID: "sh-2"})
		i.check(err)
		i.work()
		b.post(processed).shows("Nothing was changed", "do not correct the event", "Processed")

		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET running = TRUE WHERE event_id = 'sh-waiting'")
		b.post(running).shows("not settled, because it is in flight")
		b.search("sh-waiting").click("Settle").shows("Cannot settle yet", "A worker is running this event")
		i.wantIDs("idempotency_keys", "sh-2")
	})
}

func TestSettleNeedsActionsAndOneWholeEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		execSQL(t, i.db, testsql.InsertFailures(t, testsql.Failure{Source: "stripe", EventID: "(no valid ID)", Last: longAgo, Reason: "no ID"}))
		wantStatus(t, i.ui(noneEnabled), "/?id=sh-2", http.StatusOK, "idempotency settle shopify sh-2")
		wantStatus(t, i.ui(noneEnabled), "/?confirm=settle&dead&source=shopify&event=sh-2", http.StatusForbidden, "Actions are off")
		wantStatus(t, i.ui(onlyActions), "/?confirm=settle&dead&source=shopify", http.StatusBadRequest, "Only one whole event")
		newTab(t, i.ui(onlyActions)).search("(no valid ID)").shows("Dismiss").lacks("Settle")
	})
}

func TestDiscardAndDismissPointToSettle(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := newTab(t, newTypicalIncident(t).ui(onlyActions))
		b.open("?dead").click("Discard all").shows("still runs the handler", "idempotency settle")
		b.search("evt_1").click("Dismiss").shows("still runs the handler", "idempotency settle")
	})
}
