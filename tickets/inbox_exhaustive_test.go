//go:build exhaustive

package tickets_test

import (
	"errors"
	"net/http"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/triage"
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
