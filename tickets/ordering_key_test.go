package tickets_test

import (
	"errors"
	"html"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// block adds a dead letter of the source "shopify", and messages that it holds back.
func (i *incident) block(key, dead string, held ...string) {
	i.t.Helper()
	i.deliverMessage(inbox.Message{Source: "shopify", ID: dead, OrderingKey: key}, idempotency.Permanent(errors.New("no such order")))
	for _, id := range held {
		i.deliverMessage(inbox.Message{Source: "shopify", ID: id, OrderingKey: key}, nil)
	}
}

func TestPagesLeadToTheMessagesOfAnOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.block("1234", "paid", "shipped")
		i.block("12345", "other")
		i.kill("shopify", "bug", "evt-1234")
		h := tickets.Handler(i.db)

		targets := []string{"/?id=1234", "/?id=+1234%0A"}
		for _, from := range []string{"/?dead", "/?pending", "/?source=shopify", "/?source=shopify&event=paid"} {
			targets = append(targets, link(t, h, from, "<main>", "1234"))
		}
		for _, target := range targets {
			checkPages(t, h, []pageCheck{{target: target, want: []string{">paid<", ">shipped<"}, notWant: []string{">other<", "no such order"}}})
		}
		checkPages(t, h, []pageCheck{
			{target: "/?id=12345", want: []string{">other<"}, notWant: []string{"No events match"}},
			{target: "/?ordering_key=1234&source=github", want: []string{"No unprocessed messages"}},
			{target: "/?dead&ordering_key=", want: []string{">3 dead letters<", `name="ordering_key"`}},
			{target: "/?dead&id=evt", notWant: []string{"rdering"}},
		})

		h = i.ui(allEnabled)
		submit(t, h, confirm(t, h, "/?confirm=discard&dead&id=1234", "Discard 1 dead letter?"))
		i.wantDead("other", "paid")
	})
}

func TestSearchLinksStateWhatTheySelect(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.block("issue-123", "issue-123/opened", "issue-123/closed")
		i.block("issue-1234", "issue-1234/opened", "issue-1234/closed")
		h := i.ui(allEnabled)
		list := func(label string) string { return link(t, h, "/?id=issue-123", "<main>", label) }
		checkPages(t, h, []pageCheck{
			{target: list("View pending messages with exactly this ordering key"), want: []string{"issue-123/closed"}, notWant: []string{"issue-1234"}},
			{target: list("View dead letters with exactly this ordering key"), want: []string{"issue-123/opened"}, notWant: []string{"issue-1234"}},
			{target: list("View pending messages whose ID contains this text"), want: []string{"issue-123/closed", "issue-1234/closed"}},
			{target: list("View dead letters whose ID contains this text"), want: []string{"issue-123/opened", "issue-1234/opened"}},
			{target: "/?source=shopify", want: []string{">View pending messages<"}, notWant: []string{"contains this text"}},
		})
	})
}

func TestActionsKeepTheExactOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.block("order", "other-1", "other-2")
		h := i.ui(allEnabled)
		for key, shown := range map[string]string{"Order": "Order", " order": `" order"`, "order ": `"order "`, " ": `" "`, "<b>&id=#'": "<b>&id=#'"} {
			i.block(key, "paid", "shipped")
			search := "/?id=" + url.QueryEscape(key)
			pending := link(t, h, search, "<main>", "View pending messages with exactly this ordering key")
			dead := link(t, h, search, "<main>", "View dead letters with exactly this ordering key")
			cancel := link(t, h, pending, "<main>", "Cancel all matching")
			checkPages(t, h, []pageCheck{
				{target: pending, want: []string{`name="ordering_key" value="` + html.EscapeString(key) + `"`}, notWant: []string{"<b>"}},
				{target: cancel, want: []string{">" + html.EscapeString(shown) + "<"}},
			})
			submit(t, h, confirm(t, h, link(t, h, dead, "no such order", "Retry"), "Retry 1 dead letter?"), html.EscapeString(shown))
			i.wantDead("other-1")
			submit(t, h, confirm(t, h, cancel, "Cancel 2 pending messages?"), `<p><a href="?dead=&amp;ordering_key=`)
			submit(t, h, confirm(t, h, link(t, h, dead, "<main>", "Discard all matching"), "Discard 2 dead letters?"))
			i.wantIDs("idempotency_keys_inbox", "other-1", "other-2")
			if want := "ordering_key=" + strconv.Quote(key); !strings.Contains(i.log.String(), want) {
				t.Errorf("got a log without %s:\n%s", want, &i.log)
			}
		}
	})
}

func TestPagingAndCommandsKeepTheOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("shopify", "bug", "a-other")
		i.copyDeadLetter(51)
		execSQL(t, i.db, "UPDATE idempotency_keys_inbox SET ordering_key = 'it''s $x ', ordering_position = 1 WHERE event_id <> 'a-other'")
		h := tickets.Handler(i.db)
		target := "/?dead&ordering_key=" + url.QueryEscape("it's $x ")
		flag := html.EscapeString(` --ordering-key 'it'\''s $x '`)
		checkPages(t, h, []pageCheck{
			{target: target, want: []string{"list --dead" + flag, "retry" + flag, "discard" + flag}, notWant: []string{"--all"}},
			{target: link(t, h, target, "<main>", "Next page"), want: []string{"Showing 1<"}, notWant: []string{"a-other"}},
		})
	})
}

func TestInvalidOrderingKeyIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		h := newTypicalIncident(t).ui(allEnabled)
		for _, page := range []string{"/?", "/?dead&", "/?pending&", "/?confirm=discard&dead&", "/?confirm=cancel&pending&"} {
			for _, key := range []string{"%00", "%FF", "%0A", "%EF%BB%BF", strings.Repeat("k", 256), "&ordering_key=a", "a&ordering_key=b"} {
				wantStatus(t, h, page+"ordering_key="+key, http.StatusBadRequest, "ordering")
			}
		}
		wantStatus(t, h, "/?ordering_key=", http.StatusBadRequest, "is empty")
		wantStatus(t, h, "/?ordering_key=a&source=%zz", http.StatusBadRequest, "malformed")
		wantStatus(t, h, "/?confirm=discard&dead&ordering_key=", http.StatusBadRequest, "is empty")
		wantStatus(t, h, "/?confirm=dismiss&failed&ordering_key=a", http.StatusBadRequest, "applies only to")
	})
}

func TestPagesAskForTheMigrationForOrderingKeys(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		const advice = "idempotency migrate up --inbox"
		h := tickets.NewHandler(testsql.Open(t, testdb.Of(t).FirstInboxDSN(t)), allEnabled)
		wantStatus(t, h, "/?id=paid", http.StatusOK, advice)
		wantStatus(t, h, "/?ordering_key=paid", http.StatusInternalServerError, advice)
		wantStatus(t, h, "/?confirm=cancel&pending&ordering_key=paid", http.StatusInternalServerError, advice)
		wantStatus(t, tickets.Handler(open(t)), "/?ordering_key=paid", http.StatusNotFound, "no inbox table")
	})
}

func TestRetryConfirmationStatesItsLimits(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.block("1234", "paid", "shipped")
		i.kill("github", store.NoOrderingKeyPrefix+"secret", "push")
		const rate = "rate does not limit them"
		checkPages(t, i.ui(tickets.Options{AllowActions: true}), []pageCheck{
			{target: "/?confirm=retry&dead&source=shopify", want: []string{rate}, notWant: []string{"without order"}},
			{target: "/?confirm=retry&dead&source=github", want: []string{"runs 1 message without order"}, notWant: []string{rate, "secret"}},
			{target: "/?source=github&event=push", want: []string{"without order"}, notWant: []string{"secret"}},
			{
				target: "/?confirm=retry&dead&since=2020-01-02T11:35:00-05:00&until=2100-01-01",
				want:   []string{"2020-01-02 16:35:00 UTC", "2100-01-01 00:00:00 UTC"},
			},
			{target: "/", want: []string{`See <a href="` + triage.Runbook + `#dead-letters">`}},
		})
	})
}

func TestBulkRetryOmitsTheDeadLetterOfARedeliveredEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("shopify", store.NoOrderingKeyPrefix+"bug", "refunded")
		i.block("1234", "paid", "refunded")
		h := i.ui(tickets.Options{AllowActions: true})
		const all = "/?confirm=retry&dead"
		const omits = "omits 1 dead letter"
		checkPages(t, h, []pageCheck{
			{target: all, want: []string{omits}, notWant: []string{"without order"}},
			{target: all + "&id=refund", want: []string{"Nothing to retry", omits}, notWant: []string{"No events match"}},
			{target: all + "&source=shopify&event=refunded", want: []string{"runs 1 message without order"}, notWant: []string{omits}},
			{target: "/?confirm=discard&dead", want: []string{"Discard 2 dead letters?"}},
		})
		submit(t, h, confirm(t, h, all, "Retry 1 dead letter?"), "Retried 1 message")
		i.wantDead("refunded")
	})
}
