package tickets_test

import (
	"encoding/base64"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/operator/webui"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

func TestRetryAnEventAGroupAndAFilter(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		h := i.ui(allEnabled)
		clear(i.errors)

		form := confirm(t, h, link(t, h, "/?id=gh-1+77", "<main>", "Retry"), "Retry 1 dead letter?")
		i.wantTypicalDead()
		submit(t, h, form, "Retried 1 message<", "Pending.")
		i.wantDead("gh-2 77", "sh-1", "sh-2", "sh-3")

		submit(t, h, confirm(t, h, link(t, h, "/?dead", "no customer", "Retry"), "Retry 2 dead letters?"), "Retried 2 messages<", ">2 dead letters<")
		i.wantDead("gh-2 77", "sh-1")

		submit(t, h, confirm(t, h, link(t, h, "/?dead&source=shopify", "<main>", "Retry all matching"), "Retry 1 dead letter?"), "Retried 1 message<")
		i.wantDead("gh-2 77")

		i.work()
		submit(t, h, confirm(t, h, link(t, h, "/?id=sh-waiting", "<main>", "Retry"), "Retry 1 waiting message?"), "Retried 1 message<")
		i.work()
		slices.Sort(i.processed)
		if want := []string{"gh-1 77", "sh-1", "sh-2", "sh-3", "sh-waiting"}; !slices.Equal(i.processed, want) {
			t.Errorf("got the processed events %q, want %q", i.processed, want)
		}
	})
}

func TestDiscardAndDismiss(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		h := i.ui(allEnabled)

		submit(t, h, confirm(t, h, link(t, h, "/?id=sh-2", "<main>", "Discard"), "Discard 1 dead letter?"), "Discarded 1 message<")
		submit(t, h, confirm(t, h, link(t, h, "/?dead", "unknown currency", "Discard"), "Discard 3 dead letters?"), "Discarded 3 messages<")
		i.wantDead("sh-3")
		submit(t, h, confirm(t, h, link(t, h, "/?dead", "<main>", "Discard all"), "Discard 1 dead letter?"), "No dead letters.")
		i.wantIDs("idempotency_keys_inbox", "sh-waiting")
		i.wantIDs("idempotency_keys_failures", "evt_1", "evt_2", "evt_3")
		wantStatus(t, h, "/?confirm=discard&dead", http.StatusOK, "Nothing to discard")

		i.kill("github", "card declined", "kept")
		submit(t, h, confirm(t, h, link(t, h, "/?id=evt_1", "<main>", "Dismiss"), "Dismiss 1 unresolved failure?"), "Dismissed 1 failure<")
		submit(t, h, confirm(t, h, link(t, h, "/?failed", "card declined", "Dismiss"), "Dismiss 1 unresolved failure?"), "Dismissed 1 failure<")
		i.wantIDs("idempotency_keys_failures", "evt_3")
		i.wantDead("kept")
	})
}

func TestActionOnOneOfSeveralPayloads(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		for _, body := range []string{"first", "second"} {
			i.deliverMessage(inbox.Message{Source: "github", ID: "twice", Body: []byte(body)}, idempotency.Permanent(errors.New("bug")))
		}
		h := i.ui(allEnabled)
		submit(t, h, confirm(t, h, link(t, h, "/?id=twice", "<main>", "Discard"), "Discard 1 dead letter?"), "Discarded 1 message<")
		i.wantDead("twice")
	})
}

// An action applies only to the events that its confirmation has counted, however often the form is sent, and to whichever
// server.
func TestActionIsBoundToItsConfirmation(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.kill("github", "bug", "counted")
		retry := confirm(t, h, "/?confirm=retry&dead", "Retry 1 dead letter?")
		discard := confirm(t, h, "/?confirm=discard&dead", "Discard 1 dead letter?")
		i.kill("github", "bug", "later")

		submit(t, h, retry, "Retried 1 message<")
		i.wantDead("later")
		submit(t, i.ui(allEnabled), retry, "Nothing was left to retry")

		i.work() // The bug is not fixed.
		submit(t, i.ui(allEnabled), retry, "Nothing was left to retry")
		submit(t, h, discard, "Nothing was left to discard")
		i.wantDead("counted", "later")
	})
}

func TestExpiredMessagesNeedForce(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.kill("github", "bug", "expired", "recent")
		i.backdate("safe_until", "expired")
		checkPages(t, h, []pageCheck{
			{target: "/?id=expired", want: []string{"must be forced"}},
			{target: "/?confirm=retry&dead", want: []string{`name="force" value="yes">`, "1 expired message"}},
			{target: "/?confirm=retry&dead&id=expired", want: []string{`name="force" value="yes" required>`}},
			{target: "/?confirm=retry&dead&id=recent", notWant: []string{`name="force"`}},
			{target: "/?confirm=discard&dead", notWant: []string{`name="force"`}},
		})
		form := confirm(t, h, "/?confirm=retry&dead", "Retry 2 dead letters?")
		submit(t, h, form, "Retried 1 message<", "Skipped 1 expired message")
		form.Set("force", "no")
		submit(t, h, form, "Retried 0 messages<")
		i.wantDead("expired")
		form.Set("force", "yes")
		submit(t, h, form, "Retried 1 message<")
		i.wantDead()
	})
}

func TestLargeRetryIsSpreadOut(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.kill("github", "bug", "original")
		i.copyDeadLetter(250)
		checkPages(t, h, []pageCheck{{target: "/?confirm=retry&dead", want: []string{"spread over 2s"}}})
		submit(t, h, confirm(t, h, "/?confirm=retry&dead", "Retry 251 dead letters?"), "Retried 251 messages<")
		var times int
		i.check(i.db.Raw("SELECT count(DISTINCT run_at) FROM idempotency_keys_inbox").Scan(&times).Error)
		if times < 3 {
			t.Errorf("got %d times of the next attempt, want at least 3", times)
		}
	})
}

func TestMalformedFilterIsRejected(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		h := newTypicalIncident(t).ui(allEnabled)
		for _, query := range []string{
			"since=yesterday", "until=0001-01-01T00:00", "until=2026-01-01T00:00:00.0005Z", "since=2026-02-01&until=2026-01-01", "group=xyz",
			"error=%00", "error=%FF", "error=100%", "error=a;b", "error=&error=a", "error=" + strings.Repeat("a", 5000),
		} {
			wantStatus(t, h, "/?dead&"+query, http.StatusBadRequest, "Cannot load events")
			wantStatus(t, h, "/?confirm=discard&dead&"+query, http.StatusBadRequest, "Cannot load events")
		}
		for _, query := range []string{
			"confirm=discard", "confirm=&dead", "confirm=discard&pending", "confirm=retry&failed", "confirm=discard&dead&pending",
			"confirm=discard&dead&group=", "confirm=discard&dead&sorce=github", "confirm=discard&dead&source=%00", "confirm=discard&dead&source=&source=github",
			"confirm=discard&dead&event=sh-1", "confirm=discard&dead&source=shopify&event=", "confirm=retry&pending&since=soon",
			"confirm=discard&dead&source=shopify&event=sh-1&message=", "confirm=discard&dead&source=shopify&event=sh-1&message=" + strings.Repeat("0", 64),
		} {
			wantStatus(t, h, "/?"+query, http.StatusBadRequest, "Cannot load events")
		}
		wantStatus(t, h, "/?confirm=discard&dead&source=+", http.StatusOK, "Nothing to discard")
	})
}

func TestDamagedFormChangesNothing(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		h := i.ui(allEnabled)
		form := confirm(t, h, "/?confirm=discard&dead&source=github", "Discard 2 dead letters?")
		valid := form.Encode()
		decoded, err := base64.RawURLEncoding.DecodeString(form.Get("order"))
		i.check(err)
		withoutSource := strings.Replace(string(decoded), `"github"`, `""`, 1)

		for _, body := range []string{
			"", "order=", "order=%zz", "confirm=discard&dead", valid[:len(valid)-8], valid + "&" + valid, valid + "&x=" + strings.Repeat("x", 1<<20),
			"order=" + base64.RawURLEncoding.EncodeToString([]byte(withoutSource)),
		} {
			w := serve(h, newPost("/?confirm=discard&dead&"+valid, body))
			if w.Code != http.StatusBadRequest || !strings.Contains(w.Body.String(), "Nothing was changed") {
				t.Errorf("%.50s: got status %d, want 400", body, w.Code)
			}
		}
		get(t, h, "/?"+valid)
		i.wantTypicalDead()
	})
}

func TestActionsNeedTheOptionAndTheSameOrigin(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		h := i.ui(allEnabled)
		form := confirm(t, h, "/?confirm=discard&dead", "Discard 5 dead letters?").Encode()

		for _, readOnly := range []http.Handler{tickets.Handler(i.db), i.ui(tickets.Options{ShowPayloads: true})} {
			if w := serve(readOnly, newPost("/", form)); w.Code != http.StatusMethodNotAllowed || w.Header().Get("Allow") != "GET, HEAD" {
				t.Errorf("without the option: got status %d and %v, want 405", w.Code, w.Header())
			}
			wantStatus(t, readOnly, "/?confirm=discard&dead", http.StatusForbidden, "tickets.Options.AllowActions")
		}
		for name, value := range map[string]string{"Sec-Fetch-Site": "same-site", "Origin": "https://other.example"} {
			r := newPost("/", form)
			r.Header.Set(name, value)
			if w := serve(h, r); w.Code != http.StatusForbidden {
				t.Errorf("%s: got status %d, want 403", name, w.Code)
			}
		}
		for _, method := range []string{http.MethodPut, http.MethodOptions} {
			r := newPost("/", form)
			r.Method = method
			if w := serve(h, r); w.Code != http.StatusMethodNotAllowed {
				t.Errorf("%s: got status %d, want 405", method, w.Code)
			}
		}
		i.wantTypicalDead()
	})
}

func TestActionsAreLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		h := i.ui(allEnabled)
		submit(t, h, confirm(t, h, "/?confirm=retry&dead&source=github&error=XTS", "Retry 2 dead letters?"))
		i.kill("github", "bug", "%d\"quoted")
		submit(t, h, confirm(t, h, "/?confirm=discard&dead&source=github&event="+url.QueryEscape("%d\"quoted"), "Discard 1 dead letter?"))

		logged := i.log.String()
		for _, want := range []string{
			`retry kind=dead source="github" newest=`, `error_filter=true remote="192.0.2.1:1234": started`, ": finished, changed=2 skipped=0",
			`discard kind=dead source="github" event="%d\"quoted"`,
		} {
			if !strings.Contains(logged, want) {
				t.Errorf("got a log without %q:\n%s", want, logged)
			}
		}
		if strings.Contains(logged, "XTS") || strings.Contains(logged, "payload-4242") {
			t.Errorf("got a log with an error or a payload:\n%s", logged)
		}
	})
}

// The application may have been restarted with another database since the confirmation.
func TestActionIsRejectedIfItWouldChangeMoreThanWasCounted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		production := newTypicalIncident(t)
		staging := newIncident(t)
		staging.kill("github", "bug", "counted")
		execSQL(t, staging.db, testsql.InsertFailures(t, testsql.Failure{Source: "stripe", EventID: "counted", Last: time.Now()}))
		for target, question := range map[string]string{
			"/?confirm=retry&dead":     "Retry 1 dead letter?",
			"/?confirm=discard&dead":   "Discard 1 dead letter?",
			"/?confirm=dismiss&failed": "Dismiss 1 unresolved failure?",
		} {
			form := confirm(t, staging.ui(allEnabled), target, question)
			w := serve(production.ui(allEnabled), newPost("/", form.Encode()))
			if w.Code != http.StatusConflict || !strings.Contains(w.Body.String(), "Nothing was changed") {
				t.Errorf("%s: got status %d, want 409:\n%s", target, w.Code, w.Body)
			}
		}
		production.wantTypicalDead()
		production.wantIDs("idempotency_keys_failures", "evt_1", "evt_2", "evt_3")
	})
}

// Replicas of idempotency serve can reach one database through different hosts, and so have different names for it.
func TestFormAppliesUnderAnotherNameOnlyToItsOwnDatabase(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		newDatabase := func(failedAt time.Time) *incident {
			i := newIncident(t)
			i.kill("github", "bug", "dead")
			i.deliver("github", errors.New("timeout"), "pending")
			execSQL(t, i.db, testsql.InsertFailures(t, testsql.Failure{Source: "stripe", EventID: "failed", Last: failedAt}))
			return i
		}
		serving := func(i *incident, name string) http.Handler {
			return webui.New(i.db, webui.Config{Database: name, Actions: webui.Feature{Enabled: true}})
		}
		production := newDatabase(time.Now().Add(-time.Hour))
		staging := newDatabase(time.Now())
		for _, action := range []struct{ target, question, result string }{
			{"/?confirm=dismiss&failed", "Dismiss 1 unresolved failure?", "Dismissed 1"},
			{"/?confirm=discard&dead", "Discard 1 dead letter?", "Discarded 1"},
			{"/?confirm=cancel&pending", "Cancel 1 pending message?", "Cancelled 1"},
		} {
			form := confirm(t, serving(staging, "staging"), action.target, action.question)
			w := serve(serving(production, "production"), newPost("/", form.Encode()))
			if w.Code != http.StatusConflict || !strings.Contains(w.Body.String(), "another database") {
				t.Errorf("%s: got status %d, want 409:\n%s", action.target, w.Code, w.Body)
			}
			submit(t, serving(staging, "staging's pooler"), form, action.result)
		}
		production.wantDead("dead")
		production.wantIDs("idempotency_keys_failures", "failed")
	})
}

func TestCancelChangesNoMoreThanWasCounted(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(allEnabled)
		i.deliver("github", errors.New("timeout"), "first")
		i.kill("github", "bug", "dead")
		i.deliver("github", errors.New("timeout"), "last")
		cancel := confirm(t, h, "/?confirm=cancel&pending", "Cancel 2 pending messages?")

		i.errors["dead"] = errors.New("timeout")
		submit(t, h, confirm(t, h, "/?confirm=retry&dead", "Retry 1 dead letter?"), "Retried 1 message<")
		i.work()
		submit(t, h, cancel, "Cancelled 2 messages<", "Still pending: 1 message")
		i.wantDead("first", "last")
	})
}

func TestConfirmationNamesTheSourcesOfItsEvents(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		h := i.ui(tickets.Options{AllowActions: true})
		i.kill("github", "bug", "first")
		checkPages(t, h, []pageCheck{{target: "/?confirm=discard&dead", want: []string{"<dt>Source</dt><dd>all sources: <bdi>github</bdi><"}}})
		i.kill("<i>shop</i>", "another bug", "second")
		checkPages(t, h, []pageCheck{{target: "/?confirm=discard&dead", want: []string{"<bdi>&lt;i&gt;shop&lt;/i&gt;</bdi>, <bdi>github</bdi>"}}})
	})
}
