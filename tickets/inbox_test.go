package tickets_test

import (
	"errors"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tickets"
)

func TestOverviewShowsUnprocessedEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		checkPages(t, tickets.Handler(i.db), []pageCheck{{
			target: "/",
			want: []string{
				`href="?dead=&amp;source=github">2<`, `href="?dead=&amp;source=shopify">3<`, `href="?pending=&amp;source=shopify">1<`,
				`href="?failed=&amp;source=stripe">3<`, "oldest: ", "dead-letters", `<option value="github">`,
				"7 still unprocessed", `<rect class="c6"`, `<rect class="c7"`, // One failure is older than the chart.
			},
			notWant: []string{"No events found"},
		}})
	})
}

func TestListsAreGroupedAndFiltered(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		i.backdate("failed_at", "sh-1")
		h := i.ui(tickets.Options{ShowErrors: true})
		checkPages(t, h, []pageCheck{
			{target: "/?dead", want: []string{">5 dead letters<", `"count">3<`, `"count">2<`, "github, shopify"}, notWant: []string{"second line", "evt_1", "sh-waiting"}},
			{target: "/?dead&source=github", want: []string{">2 dead letters<", "gh-1"}, notWant: []string{"sh-1", "no customer"}},
			{target: "/?dead&error=+SECOND", want: []string{">2 dead letters<", "sh-2", "sh-3"}, notWant: []string{"sh-1"}},
			{target: "/?dead&id=h-1", want: []string{">2 dead letters<", "gh-1", "sh-1"}},
			{target: "/?dead&until=2026-01-02T03:05", want: []string{">1 dead letter<", "sh-1", `value="2026-01-02T03:05"`}},
			{target: "/?dead&since=2026-01-02T03:05&until=&error=&id=&source=", want: []string{">4 dead letters<"}, notWant: []string{"sh-1"}},
			{target: link(t, h, "/?dead", "Count", "no customer"), want: []string{">2 dead letters<", "sh-2", "Show all errors"}, notWant: []string{"sh-1"}},
			{target: "/?dead&error=nothing", want: []string{"No dead letters match"}},
			{target: "/?dead&source=GitHub", want: []string{"stored for the source", "Did you mean"}},
			{target: "/?pending", want: []string{">1 pending message<", "1 failing", "sh-waiting", "gateway timeout"}, notWant: []string{"sh-1"}},
			{target: "/?failed", want: []string{">3 unresolved failures<", `"count">2<`, `"count">1<`}, notWant: []string{"sh-1"}},
			{target: "/?failed&error=DECLINED", want: []string{">2 unresolved failures<"}, notWant: []string{"evt_3"}},
			{target: "/?failed&until=2026-02-01", want: []string{">1 unresolved failure<", "evt_3"}},
			{target: link(t, h, "/?failed", "Count", "record not found"), want: []string{">1 unresolved failure<", "evt_3"}},
		})
	})
}

func TestSearchFindsMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		i.check(i.inbox.Add(i.db, inbox.Message{Source: "unhandled ", ID: "fresh"}))
		checkPages(t, i.ui(tickets.Options{ShowErrors: true}), []pageCheck{
			{target: "/?id=gh-1+77", want: []string{"Dead letter.", "<bdi>gh-1 77<", "<dt>Attempts</dt><dd>1<", "unknown currency XTS"}, notWant: []string{"Next attempt"}},
			{target: "/?id=sh-waiting", want: []string{"Pending.", "Next attempt", "Last failure", "gateway timeout"}},
			{target: "/?id=fresh", want: []string{"Pending.", "<dt>Attempts</dt><dd>0<"}, notWant: []string{"Last error", "idempotency retry"}},
			{target: "/?event=fresh&source=unhandled+", want: []string{"Pending."}},
			{target: "/?event=sh-2&source=shopify", want: []string{"no customer\nsecond line"}},
			{target: "/?event=gh-1&source=github", want: []string{"Not found."}, notWant: []string{"stored for the source"}},
			{target: "/?id=sh-", want: []string{">4 total<", ">dead letter<", ">pending<"}},
			{target: "/?source=github", want: []string{"gh-1", "gh-2"}, notWant: []string{"stored for the source", "sh-1"}},
			{target: "/?source=github&id=nothing", want: []string{"No events match"}, notWant: []string{"stored for the source"}},
		})
	})
}

// A program that mounts Handler reveals nothing of a payload, also not through an error that quotes it.
func TestHandlerHidesPayloadsAndErrors(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		pages := []string{"/", "/?dead", "/?pending", "/?failed", "/?id=sh-", "/?id=sh-1", "/?id=sh-waiting", "/?source=shopify"}
		hidden := []string{"payload-4242", "currency", "customer", "gateway"}
		for _, target := range pages {
			checkPages(t, tickets.Handler(i.db), []pageCheck{{target: target, notWant: append([]string{"confirm="}, hidden...)}})
			checkPages(t, i.ui(tickets.Options{AllowActions: true}), []pageCheck{{target: target, notWant: hidden}})
			checkPages(t, i.ui(tickets.Options{ShowErrors: true}), []pageCheck{{target: target, notWant: []string{"payload-4242", "confirm="}}})
		}
		checkPages(t, tickets.Handler(i.db), []pageCheck{
			{target: "/?dead", want: []string{"tickets.Options.ShowErrors", "tickets.Options.AllowActions"}, notWant: []string{"group="}},
			{target: "/?id=sh-1", want: []string{"tickets.Options.ShowErrors", "tickets.Options.ShowPayloads", "tickets.Options.AllowActions"}},
			{target: "/?failed&error=card", want: []string{"card declined"}},
		})

		h := i.ui(tickets.Options{AllowActions: true})
		checkPages(t, h, []pageCheck{{target: "/?confirm=retry&dead", want: []string{"Retry 5 dead letters?"}, notWant: hidden}})
		for _, guess := range []string{"dead&error=XTS", "pending&error=gateway", "dead&group=0123456789abcdef", "confirm=retry&dead&error=XTS"} {
			wantStatus(t, h, "/?"+guess, http.StatusForbidden, "tickets.Options.ShowErrors")
		}
		form := confirm(t, i.ui(allEnabled), "/?confirm=retry&dead&error=XTS", "Retry 3 dead letters?")
		if w := serve(h, newPost("/", form.Encode())); w.Code != http.StatusForbidden {
			t.Errorf("got status %d for an action with an error filter, want 403", w.Code)
		}
		i.wantTypicalDead()
	})
}

func TestPayloadsAreBoundedText(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		failure := idempotency.Permanent(errors.New("<u>bad</u> \x1b[2J\u202e"))
		for id, body := range map[string]string{"markup": `{"a":"<script>"}`, "binary": "\xff\xfe\x00", "large": strings.Repeat("x", 64<<10+5), "empty": ""} {
			i.deliverMessage(inbox.Message{Source: "github", ID: id, Body: []byte(body), Header: http.Header{"X-Note": {"<b>"}}}, failure)
		}
		unsafe := []string{"<script", "<u>", "<b>", "\x1b", "\u202e"}
		checkPages(t, i.ui(allEnabled), []pageCheck{
			{target: "/?id=markup", want: []string{"&#34;a&#34;: &#34;&lt;script&gt;", "X-Note: &lt;b&gt;", "&lt;u&gt;bad"}, notWant: unsafe},
			{target: "/?id=binary", want: []string{"binary", "3 bytes", "idempotency show --payload github binary"}, notWant: []string{"\xff"}},
			{target: "/?id=large", want: []string{"5 bytes not shown", "idempotency show --payload github large"}},
			{target: "/?id=empty", want: []string{"The body is empty"}},
			{target: "/?dead", want: []string{"&lt;u&gt;bad"}, notWant: unsafe},
			{target: "/?confirm=retry&dead&error=%3Cu%3E", want: []string{"&lt;u&gt;bad"}, notWant: unsafe},
		})
	})
}

func TestPagesPrintCommandsIfActionsAreOff(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		i.kill("github", "other", "-it's $HOME")
		h := i.ui(tickets.Options{ShowErrors: true})
		checkPages(t, h, []pageCheck{
			{target: "/?id=-it%27s+$HOME", want: []string{`idempotency retry -- github &#39;-it&#39;\&#39;&#39;s $HOME&#39;<`, "idempotency show --payload -- github"}},
			{target: "/?id=evt_1", want: []string{"idempotency discard stripe evt_1<"}, notWant: []string{"idempotency retry"}},
			{target: "/?dead", want: []string{"idempotency retry --all<", "idempotency discard --all<"}},
			{target: "/?failed", want: []string{"Actions are off"}, notWant: []string{"idempotency discard"}},
			{target: "/?dead&id=sh", want: []string{"Actions are off"}, notWant: []string{"idempotency retry"}},
			{target: link(t, h, "/?dead", "Count", "no customer"), want: []string{"idempotency retry --error &#39;no customer&#39;<"}},
			{target: link(t, h, "/?dead&error=second", "Count", "no customer"), want: []string{"Actions are off"}, notWant: []string{"idempotency discard"}},
			{
				target: "/?dead&source=github&since=2026-01-01T00:00&until=2999-01-01T00:00",
				want:   []string{"idempotency retry --source github --since 2026-01-01T00:00:00Z --until 2998-12-31T23:59:59.999999Z<"},
			},
		})
	})
}

func TestPagingThroughDeadLetters(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "original")
		i.copyDeadLetter(120)
		i.kill("shopify", "other", "newest")
		for query, want := range map[string]int{"": 122, "source=github": 121, "error=bug": 121, "id=copy": 120} {
			if got := countPagedEvents(t, i.ui(allEnabled), "/?dead&"+query); got != want {
				t.Errorf("%s: got %d events, want %d", query, got, want)
			}
		}
	})
}

func TestPagesWithoutInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		h := tickets.NewHandler(open(t), allEnabled)
		checkPages(t, h, []pageCheck{{target: "/", want: []string{`href="?failed=&amp;source=github">1<`}, notWant: []string{"Dead letters", "inbox"}}})
		for _, target := range []string{"/?dead", "/?pending", "/?confirm=retry&dead"} {
			wantStatus(t, h, target, http.StatusNotFound, "no inbox table")
		}
		submit(t, h, confirm(t, h, "/?confirm=dismiss&failed", "Dismiss 1 unresolved failure?"), "Dismissed 1 failure<", "No unresolved failures.")
	})
}

func TestPagesWithUnreadableInbox(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		execSQL(t, i.db, "ALTER TABLE idempotency_keys_inbox RENAME COLUMN last_error TO renamed")
		h := i.ui(allEnabled)
		for _, target := range []string{"/", "/?failed", "/?id=sh-1", "/?event=sh-1&source=shopify"} {
			wantStatus(t, h, target, http.StatusOK, "The inbox table cannot be read")
		}
		wantStatus(t, h, "/?dead", http.StatusInternalServerError, "The inbox table cannot be read")
		checkPages(t, tickets.Handler(i.db), []pageCheck{
			{target: "/?failed", want: []string{"Actions are off"}, notWant: []string{"idempotency discard"}},
			{target: "/?source=stripe&event=evt_1", want: []string{"The CLI acts on the whole event"}},
		})
	})
}

func TestEventIsFoundWhileItIsProcessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := tickets.Handler(i.db)
		for n := range 20 {
			id := "e" + strconv.Itoa(n)
			i.check(i.inbox.Add(i.db, inbox.Message{Source: "github", ID: id}))
			worked := make(chan error, 1)
			go func() { worked <- i.inbox.RunOnce(t.Context()) }()
			for done := false; !done; {
				done = len(worked) > 0
				if _, _, body := get(t, h, "/?source=github&event="+id); strings.Contains(body, "Not found.") {
					t.Fatalf("%s was reported as not found", id)
				}
			}
			i.check(<-worked)
		}
	})
}

func TestSuggestedCommandsSayWhatElseTheyDelete(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "once", "twice")
		i.deliverMessage(inbox.Message{Source: "github", ID: "twice", Body: []byte("different")}, idempotency.Permanent(errors.New("bug")))
		note := []string{"The CLI acts on the whole event"}
		checkPages(t, tickets.Handler(i.db), []pageCheck{
			{target: "/?source=github&event=once", notWant: note},
			{target: "/?source=github&event=twice", want: note},
		})
	})
}

func TestEventPageShowsWhatHoldsAKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		const key = "<b>order</b>"
		i.deliverMessage(inbox.Message{Source: "shopify", ID: "<placed>", OrderingKey: key}, idempotency.Permanent(errors.New("out of stock")))
		i.deliverMessage(inbox.Message{Source: "shopify", ID: "paid", OrderingKey: key}, nil)
		h := i.ui(allEnabled)
		checkPages(t, h, []pageCheck{
			{
				target:  "/?event=paid&source=shopify",
				want:    []string{"Held back.", "&lt;b&gt;order", `the dead letter <a href="?event=%3Cplaced%3E&amp;source=shopify"><bdi>&lt;placed&gt;<`, "confirm=cancel"},
				notWant: []string{key, "confirm=retry", "Holds back"},
			},
			{target: "/?event=%3Cplaced%3E&source=shopify", want: []string{"Holds back", ">1 later message<"}, notWant: []string{"Waits for"}},
			{target: "/?pending", want: []string{">held back<", "0 failing"}, notWant: []string{"confirm=retry"}},
			{target: "/?confirm=discard&dead", want: []string{"The messages that they hold back continue."}},
			{target: "/", want: []string{"dead-letters"}, notWant: []string{"stalled-inbox", "failing-messages"}},
		})

		serve(h, newPost("/", confirm(t, h, "/?confirm=discard&dead", "Discard 1 dead letter?").Encode()))
		i.work()
		if len(i.processed) != 1 {
			t.Errorf("processed %q, want the held message", i.processed)
		}
	})
}
