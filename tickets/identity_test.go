package tickets_test

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
)

// addKeys stores processed events of the source "shop", the newest last.
func (i *incident) addKeys(ids ...string) {
	i.t.Helper()
	var keys []testsql.Key
	for n, id := range ids {
		keys = append(keys, testsql.Key{Source: "shop", EventID: id, ClaimedAt: time.Now().Add(time.Duration(n-len(ids)) * time.Millisecond)})
	}
	execSQL(i.t, i.db, testsql.InsertKeys(i.t, keys...))
}

// addFailures is addKeys for failures, of the source "stripe".
func (i *incident) addFailures(ids ...string) {
	i.t.Helper()
	var failures []testsql.Failure
	for n, id := range ids {
		at := time.Now().Add(time.Duration(n-len(ids)) * time.Millisecond)
		failures = append(failures, testsql.Failure{Source: "stripe", EventID: id, Last: at, Reason: "declined"})
	}
	execSQL(i.t, i.db, testsql.InsertFailures(i.t, failures...))
}

func numbered(prefix string, count int) []string {
	ids := make([]string, count)
	for n := range ids {
		ids[n] = fmt.Sprintf("%s%03d", prefix, n)
	}
	return ids
}

func TestPageOfADiscardedEventDoesNotShowItsTwin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "tw", "tw ")
		b := newTab(t, i.ui(allEnabled))
		b.open("?source=github&event=tw+").click("Discard").confirm().shows("Discarded 1 message", "No longer stored").lacks("Dead letter")
		for _, query := range []string{"source=github&event=tw+", "source=github&event=t%00w", "source=github&event=t%FFw", "source=github+&event=tw"} {
			b.open("?" + query).shows("Not found").lacks("Dead letter")
		}
		b.open("?dead&source=github+").lists().shows("Did you mean github?")
		i.wantDead("tw")
	})
}

func TestTypedSpaceIsKeptIfAnIDHasIt(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "tw", "tw ")
		i.kill("shopify", "bug", "tw")
		i.addKeys("key", " key")
		i.addFailures("lost", "lost ")
		b := newTab(t, i.ui(onlyActions))
		b.search("tw ").lists().shows(`"tw "`, "Dead letter.")
		b.search(" key").lists().shows(`" key"`, "Processed")
		b.open("?event=tw+").lists().shows(`"tw "`)
		b.open("?failed&id=lost+").lists(`"lost "`)
		b.open("?dead&id=tw+&source=shopify").lists("tw")
		b.open("?dead&id=tw+").lists(`"tw "`).click("Discard all matching").confirm().lists()
		i.wantDead("tw", "tw")
	})
}

func TestSearchFindsSubstringsBesidePrefixes(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		ids := []string{"order-1042", "refund-1042", "1042-a"}
		i.addKeys(ids...)
		b := newTab(t, i.ui(allEnabled))
		b.search("1042").lists(ids...)
		b.open("?id=1042&source=shop").lists(ids...)
	})
}

func TestSearchFindsAnEventInFlightBesideALongerID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		dsn := testdb.Of(t).DSN(t)
		i := &incident{t: t, db: testsql.Open(t, dsn)}
		i.addKeys("inv-88")
		testsql.HoldKey(t, dsn, "shop", "inv-8")
		b := newTab(t, i.ui(allEnabled)).search("inv-8")
		if !testdb.Of(t).Has(testdb.Server) {
			b.lists("inv-88").shows("No event has exactly this ID", "cannot show events that are in flight")
			return
		}
		b.lists("inv-8", "inv-88").shows("in flight").click("inv-8").shows("In flight.")
	})
}

func TestPartialMatchIsListedInsteadOfOpened(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.addKeys("order-1042")
		i.addFailures("failure-1042")
		i.kill("github", "bug", "letter-1042")
		b := newTab(t, i.ui(allEnabled))
		for _, text := range []string{"order-104", "failure-104", "letter-104"} {
			b.search(text).lists(text + "2").shows("No event has exactly this ID")
		}
		b.search("order-1042").lists().shows("Processed")
	})
}

func TestExactIDComesFirst(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		family := func(id string) []string { return append([]string{id}, numbered(id, 120)...) }
		i.addKeys(family("evt_1")...)
		i.addFailures(family("lost_1")...)
		i.kill("github", "bug", "copy")
		i.copyDeadLetter(120)
		i.backdate("failed_at", "copy")
		i.deliver("shopify", errors.New("timeout"), "wait-2", "wait", "evt_1x")
		h := i.ui(allEnabled)
		b := newTab(t, h)
		for query, want := range map[string]string{
			"?id=evt_1": "evt_1", "?id=evt_1&source=shop": "evt_1", "?id=lost_1": "lost_1", "?failed&id=lost_1": "lost_1",
			"?id=copy": "copy", "?dead&id=copy": "copy", "?id=wait": "wait", "?pending&id=wait": "wait",
		} {
			if got := b.open(query).ids(); slices.Index(got, want) != 0 {
				t.Errorf("%s: got the IDs %q, want %q first", query, got, want)
			}
		}
		for _, query := range []string{"?id=evt_1&source=shop", "?failed&id=lost_1", "?dead&id=copy"} {
			if got := countPagedEvents(t, h, "/"+query); got != 121 {
				t.Errorf("%s: got %d events on all pages, want 121", query, got)
			}
		}
		b.open("?dead&id=copy&error=other").lists()
	})
}

// lookAlikes has IDs, and how they are displayed.
var lookAlikes = map[string]string{
	"ord 1": `ord 1`, " ord 1": `" ord 1"`, "ord 1 ": `"ord 1 "`, "ord  1": `"ord \x201"`, "ord\u00a01": `"ord\u00a01"`,
	"ord 1\u200d": `"ord 1\u200d"`, "ord 1\u3164": `"ord 1\u3164"`, `"ord 1 "`: `"\"ord 1 \""`,
}

func TestLookAlikeIDsCanBeToldApartAndCopied(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", slices.Collect(maps.Keys(lookAlikes))...)
		b := newTab(t, i.ui(allEnabled))
		b.open("?dead").lists(slices.Collect(maps.Values(lookAlikes))...)
		for id, shown := range lookAlikes {
			b.open("?dead&id=" + url.QueryEscape(shown))
			if got := b.ids(); slices.Index(got, shown) != 0 {
				t.Fatalf("filtered by %s: got the IDs %q, want it first", shown, got)
			}
			if got := b.click(shown).location.Query().Get("event"); got != id {
				t.Errorf("%s: opened %q, want %q", shown, got, id)
			}
			b.shows(shown).click("Discard").shows("Event ID" + shown)
		}
		b.search(`"ord\u00a01"`).shows("Dead letter.")
		b.open("?dead&id=" + url.QueryEscape(`"ord \x201"`)).click("Discard all matching").confirm().shows("Discarded 1 message").lists()

		// A browser copies a no-break space as a space, so the command would discard another event.
		readOnly := newTab(t, i.ui(noneEnabled))
		readOnly.open("?source=github&event=ord%C2%A01").shows(`idempotency discard github $'ord\302\2401'`)
	})
}
