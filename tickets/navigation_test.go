package tickets_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

func TestEveryPendingMatchCanBeReached(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shopify", errors.New("timeout"), "original")
		i.copyDeadLetter(80)
		b := newTab(t, i.ui(allEnabled))
		b.search("copy").click("View pending messages whose ID contains this text").click("Show all 80").lacks("Show all 80")
		if got := len(b.ids()); got != 80 {
			t.Errorf("got %d messages, want 80", got)
		}
	})
}

func TestSourceMenuIsCompleteOnEveryPage(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "letter")
		i.addKeys("key")
		i.addFailures(numbered("lost-", 1001)...)
		execSQL(t, i.db, testsql.InsertFailures(t, testsql.Failure{Source: "old", EventID: "lost", Last: longAgo, Reason: "declined"}))
		b := newTab(t, i.ui(allEnabled))
		for _, query := range []string{"?", "?id=ke", "?source=shop&event=key", "?failed", "?dead"} {
			b.open(query)
			for _, source := range []string{"github", "old", "shop", "stripe"} {
				if !strings.Contains(b.page, `<option value="`+source+`"`) {
					t.Errorf("%s: got a menu without %s", query, source)
				}
			}
		}
	})
}

func TestEmptyResultLinksBack(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := newTab(t, newTypicalIncident(t).ui(allEnabled))
		for _, query := range []string{"?id=nothing", "?id=sh&before=2020-01-01T00:00:00Z", "?source=github&ordering_key=nothing"} {
			b.open(query).click("Show all events").shows("Unprocessed events")
		}
		b.open("?id=sh-1&source=github").click("Search all sources").shows("Dead letter.")
		b.open("?dead&source=github&before=2020-01-01T00:00:00Z").click("Back to the first page").lists("gh-1 77", "gh-2 77")
	})
}

func TestSearchCountsAllMessages(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.queue("shopify", "original")
		i.copyDeadLetter(79)
		b := newTab(t, i.ui(onlyActions))
		for range 2 { // The second time, they are dead letters.
			b.open("?source=shopify").shows("Showing 5 of 80").lacks("+")
			b.search("copy").shows("Showing 50 of 79").lacks("+")
			_, err := i.inbox.Cancel(t.Context(), inbox.Filter{Source: "shopify"})
			i.check(err)
		}
	})
}

func TestFilterKeepsTheGroupAndShowsIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := newTab(t, newTypicalIncident(t).ui(allEnabled))
		form := b.open("?dead").click("no customer").lists("sh-2", "sh-3").filterForm()
		form.Set("id", "sh-")
		b.open("?"+form.Encode()).lists("sh-2", "sh-3").click("Discard all matching").shows("Discard 2 dead letters?")

		form.Set("source", "github")
		b.open("?" + form.Encode()).shows("No dead letters match this search in the selected group")
		form.Set("id", "")
		form.Set("group", "")
		b.open("?"+form.Encode()).lists("gh-1 77", "gh-2 77")
	})
}

func TestSearchSaysThatItHasTrimmedTheID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("shopify", "bug", "tw", "tw ")
		b := newTab(t, i.ui(allEnabled))
		const note = "with its white space"
		b.search("tw ").lacks(note).click("Discard").confirm()
		i.wantDead("tw")
		b.search("tw ").shows(`No event has the ID "tw ", `+note, "may be another event")
		b.search("tw").lacks(note)
	})
}

func TestTabsKeepTheChosenSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := newTab(t, newTypicalIncident(t).ui(allEnabled))
		b.open("?pending&source=github").switchTo("Dead letters").lists("gh-1 77", "gh-2 77")
		b.switchTo("All events").lists("gh-1 77", "gh-2 77").switchTo("Failures").lists()

		// The source in an event's address is not a choice.
		b.search("sh-1").open("?source=shopify&event=sh-1").switchTo("Failures").lists("evt_1", "evt_2", "evt_3")
	})
}

func TestListOfAStalledSourceSaysSo(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.queue("github", "forgotten")
		i.queue("shopify", "new")
		i.backdate("run_at", "forgotten")
		b := newTab(t, i.ui(allEnabled))
		b.open("?pending&source=github").shows("stalled", "No worker has started 1 message")
		b.open("?pending&source=shopify").lacks("stalled", "No worker")
	})
}

func TestOverviewCountsCancelledMessagesApart(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		i.cancel("shopify", "a", "b")
		newTab(t, i.ui(onlyActions)).open("?").click("2\u00a0cancelled").lists("a", "b")
	})
}
