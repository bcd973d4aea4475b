package tickets_test

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestResultLinksKeepTheSelection(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "other-source")
		i.deliver("shopify", errors.New("timeout"), "mail-1", "mail-2", "sms-1")
		b := newTab(t, i.ui(allEnabled))
		b.open("?pending&source=shopify").click("Cancel all matching").confirm().click("View the cancelled messages").lists("mail-1", "mail-2", "sms-1")

		i.deliver("github", errors.New("timeout"), "push-1", "waiting")
		b.open("?pending&id=push").click("Cancel all matching").confirm().click("View the cancelled messages").lists("push-1")
		b.open("?dead&id=other").click("Retry all matching").confirm().click("pending").lists("other-source")

		b.search("waiting").click("Cancel").confirm().shows("Cancelled 1 message", "Cancelled.")
		if strings.Contains(b.main(), `href="?dead`) {
			t.Errorf("got an event's page with a link to other dead letters:\n%s", b.main())
		}
	})
}

func TestRepeatedClickReportsTheWholeAction(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		b := newTab(t, i.ui(allEnabled))
		colleague := b.open("?dead").click("Discard all").form()
		form := b.open("?dead").click("Discard all").form()
		b.post(form).shows("Discarded 5 messages")
		b.post(form).shows("Discarded 5 messages").lacks("Nothing was left")
		b.post(colleague).shows("Discarded 0 messages", "Nothing was left")
	})
}

// A browser abandons its first request at the second click.
func TestAbandonedActionFinishesAndIsReportedOnce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "original")
		i.copyDeadLetter(599)
		h := i.ui(allEnabled)
		b := newTab(t, h)
		form := b.open("?dead").click("Retry all").form()
		abandoned, abandon := context.WithCancel(t.Context())
		abandon()

		var clicks sync.WaitGroup
		for _, ctx := range []context.Context{abandoned, t.Context(), t.Context()} {
			clicks.Go(func() {
				location := serve(h, newPost("/", form.Encode()).WithContext(ctx)).Header().Get("Location")
				if !strings.Contains(location, "changed=600") {
					t.Errorf("got the location %q, want 600 changes", location)
				}
			})
		}
		clicks.Wait()
		i.wantDead()
		if got := strings.Count(i.log.String(), ": started"); got != 1 {
			t.Errorf("got %d actions in the log, want 1", got)
		}
	})
}

// The two requests of a double click can reach different servers.
func TestResultAccountsForEveryConfirmedEvent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		for _, label := range []string{"Retry all", "Discard all"} {
			i := newTypicalIncident(t)
			b := newTab(t, i.ui(allEnabled))
			form := b.open("?dead").click(label).form()
			b.open("?dead&source=github").click(label + " matching").confirm().lacks("The count")
			b.post(form).shows("3 messages", "The count included 2 more")
		}
	})
}

func TestResultIsKnownWithoutTheDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		b := newTab(t, i.ui(allEnabled))
		dismissed := b.open("?failed").click("Dismiss all").confirm().location.String()
		discard := b.open("?dead").click("Discard all").form()
		cancel := b.open("?pending").click("Cancel all").form()
		pool, err := i.db.DB()
		i.check(err)
		i.check(pool.Close())

		b.post(discard).shows("Nothing was changed", "confirm again").lacks("needs UPDATE")
		b.post(cancel).shows("Nothing was changed", "confirm again")
		b.open(dismissed).shows("Dismissed 3 failures", "Cannot load events")
	})
}

func TestInterruptedActionCanBeRepeated(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		b := newTab(t, i.ui(allEnabled))
		form := b.open("?dead").click("Retry all").form()
		execSQL(t, i.db, "CREATE UNIQUE INDEX obstacle ON idempotency_keys_inbox (run_at)")
		b.post(form).shows("An error stopped the action", "may have changed", "safe to repeat").lacks("needs UPDATE", "The count")
		if want := "stopped, changed=0"; !strings.Contains(i.log.String(), want) {
			t.Errorf("got a log without %q:\n%s", want, &i.log)
		}
		i.check(i.db.Migrator().DropIndex("idempotency_keys_inbox", "obstacle"))
		b.post(form).shows("Retried 5 messages")
	})
}

func TestEmptiedSourceIsNotUnknown(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := newTab(t, newTypicalIncident(t).ui(allEnabled))
		b.open("?dead&source=github").click("Discard all matching").confirm()
		b.shows("Discarded 2 messages", "No dead letters match")
		b.open("?source=github").shows("No events found").lacks("Unknown source")
		b.open("?source=github&event=gh-1+77").shows("Not found").lacks("Unknown source")
		b.open("?dead&source=github").shows("No dead letters match").lacks("Unknown source")
		b.click("Clear filters").lacks("Discarded")
	})
}

func TestDeletedEventIsNotReportedAsNeverProcessed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.kill("github", "bug", "letter")
		i.addFailures("failure")
		b := newTab(t, i.ui(allEnabled))
		b.search("letter").click("Discard").confirm().shows("Discarded 1 message").lacks("Not found", "stored for the source")
		b.search("failure").click("Dismiss").confirm().shows("Dismissed 1 failure").lacks("Not found", "stored for the source")
	})
}

func TestCancellingRunningMessagesSaysSo(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.deliver("shopify", errors.New("timeout"), "a", "b", "c", "d")
		const start = "UPDATE idempotency_keys_inbox SET running = TRUE"
		b := newTab(t, i.ui(allEnabled))
		execSQL(t, i.db, start+" WHERE event_id = 'a'")
		form := b.open("?pending").click("Cancel all").shows("Cancel 3 pending messages?", "The count omits 1 running message").form()

		execSQL(t, i.db, start)
		b.open("?pending").click("Cancel all").shows("Nothing to cancel", "only 4 running messages").lacks("Cancel 4")
		b.post(form).shows("Cancelled 0 messages", "Still pending: 4 messages").lacks("reached")

		// A later message must not hide that a counted one has been processed.
		execSQL(t, i.db, "DELETE FROM idempotency_keys_inbox WHERE event_id = 'a'")
		i.deliver("shopify", errors.New("timeout"), "later")
		newTab(t, i.ui(allEnabled)).post(form).shows("reached 1 counted message first", "Still pending: 4 messages")
	})
}

func TestResultHasATimeAndExpires(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		b := newTab(t, newTypicalIncident(t).ui(allEnabled))
		b.open("?failed").click("Dismiss all").confirm()
		copied := b.location.Query()
		seconds, err := strconv.ParseInt(copied.Get("at"), 10, 64)
		if err != nil {
			t.Fatal(err)
		}
		b.shows("Dismissed 3 failures", "The action ended at "+time.Unix(seconds, 0).UTC().Format(time.DateTime))

		copied.Set("at", strconv.FormatInt(seconds-int64(time.Hour/time.Second), 10))
		b.open("?" + copied.Encode()).lacks("Dismissed")
	})
}
