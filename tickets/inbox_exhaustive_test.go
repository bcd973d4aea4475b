//go:build exhaustive

package tickets_test

import (
	"errors"
	"net/http"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

// Pages read a bounded number of dead letters, and report it. An action needs the exact count.
func TestLargeInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "a-original")
		i.copyDeadLetter(triage.MaxScanned + 10)
		h := i.ui(allEnabled)
		checkPages(t, h, []pageCheck{
			{target: "/", want: []string{">10,011<", "10,000+ still unprocessed", "at least 10,000 events"}},
			{target: "/?dead", want: []string{">10,011 dead letters<", "10,000+", "The groups cover only"}},
			{target: "/?dead&id=origin", want: []string{"The search stopped", "Search older events"}, notWant: []string{"No dead letters"}},
			{target: "/?id=origin", want: []string{"too large to search completely"}},
			{target: "/?id=a-original", want: []string{"Dead letter."}},
		})
		const target = "/?confirm=discard&dead&id=origin"
		wantStatus(t, h, target, http.StatusOK, "Count all")
		submit(t, h, confirm(t, h, link(t, h, target, "<main>", "Count all"), "Discard 1 dead letter?"), "Discarded 1 message<")
	})
}

func TestHeldMessagesHideNoFailure(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliverMessage(inbox.Message{Source: "shopify", ID: "poison", OrderingKey: "busy"}, errors.New("connection refused"))
		i.copyDeadLetter(triage.MaxScanned + 10)
		h := i.ui(allEnabled)
		wantStatus(t, h, "/?pending", http.StatusOK, "More may be failing")

		execSQL(t, i.db, `UPDATE idempotency_keys_inbox SET ordering_key = 'busy', ordering_position = 9000000000000000000,
			held_until = run_at, attempts = 0, failed_at = NULL, last_error = '' WHERE event_id <> 'poison'`)
		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET run_at = '2100-01-01 00:00:00.000000' WHERE event_id = 'poison'")
		found := []string{">1 failing<", "connection refused", ">poison<", "all that are failing"}
		checkPages(t, h, []pageCheck{
			{target: "/?pending", want: found},
			{target: "/?pending&error=refused", want: found},
			{target: "/?pending&ordering_key=busy", want: found},
			{target: "/?id=busy", want: []string{">poison<", "Showing 50 of 1,000&#43;"}},
			{target: link(t, h, "/?pending", "<main>", "held back"), want: []string{"10,000+ held back"}, notWant: []string{">poison<", "one error"}},
		})
	})
}

func TestLongPendingListReportsItsLimitIfErrorsAreHidden(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.queue("shopify", "original")
		i.copyDeadLetter(10_298)
		i.queue("shopify", "due-last")
		b := newTab(t, i.ui(onlyActions))
		b.open("?pending").shows("10,300 pending messages", "Show the first 10,000").lacks("Show all", "The groups")
		b.open("?source=shopify").shows("Showing 5 of 1,000+")

		// This list has no next page, so only a count can reach the message.
		b.open("?pending&id=last").shows("The search stopped").lacks("At least 0", "Cancel all")
		b.click("Count all matches to cancel").confirm().shows("Cancelled 1 message")
		i.wantDead("due-last")

		execSQL(t, i.db, `UPDATE idempotency_keys_inbox SET ordering_key = 'busy', ordering_position = 1,
			run_at = '2100-01-01 00:00:00.000000', held_until = '2100-01-01 00:00:00.000000' WHERE run_at IS NOT NULL`)
		b.open("?pending").shows("10,000+ held back")
	})
}

func TestStoppedSearchWithoutAMatchOffersNoAction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "a-original")
		i.copyDeadLetter(triage.MaxScanned + 10)
		b := newTab(t, i.ui(onlyActions))
		b.open("?dead&id=origin").shows("The search stopped").lacks("At least 0", "Retry", "Discard")
		b.click("Search older events").lists("a-original").shows("At least 1 dead letter")
		b.click("Discard all matching").lacks("at least 0").click("Count all").confirm().shows("Discarded 1 message")
	})
}
