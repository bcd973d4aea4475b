package tickets_test

import (
	"errors"
	"fmt"
	"html"
	"log"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

var (
	allEnabled  = tickets.Options{AllowActions: true, ShowPayloads: true}
	noneEnabled = tickets.Options{}

	// onlyActions is the mount of docs/operations.md, which hides errors.
	onlyActions = tickets.Options{AllowActions: true}
)

// incident is an application with an inbox, whose handlers fail until they are fixed.
type incident struct {
	t     *testing.T
	db    *gorm.DB
	inbox *inbox.Inbox

	// errors has the error of each event ID. Other events are processed.
	errors    map[string]error
	processed []string

	// log has what the web UI logs at GORM's default level.
	log strings.Builder
}

func newIncident(t *testing.T) *incident {
	t.Helper()
	i := &incident{t: t, db: testsql.Open(t, testdb.Of(t).InboxDSN(t)), errors: make(map[string]error)}
	var err error
	i.inbox, err = inbox.New(i.db.Session(&gorm.Session{Logger: logger.Discard}), inbox.Config{
		Workers: 1,
		Backoff: func(int) time.Duration { return time.Hour },
	})
	i.check(err)
	for _, source := range []string{"github", "shopify", "<i>shop</i>"} {
		i.inbox.Handle(source, func(_ *gorm.DB, m inbox.Message) error {
			if i.errors[m.ID] == nil {
				i.processed = append(i.processed, m.ID)
			}
			return i.errors[m.ID]
		})
	}
	return i
}

// newTypicalIncident has five dead letters, a message that waits for its second attempt, and three failures.
func newTypicalIncident(t *testing.T) *incident {
	t.Helper()
	i := newIncident(t)
	i.kill("github", "unknown currency XTS", "gh-1 77", "gh-2 77")
	i.kill("shopify", "unknown currency XTS", "sh-1")
	i.kill("shopify", "no customer\nsecond line", "sh-2", "sh-3")
	i.deliver("shopify", errors.New("gateway timeout"), "sh-waiting")
	recently := time.Now().Add(-time.Minute)
	execSQL(t, i.db, testsql.InsertFailures(t,
		testsql.Failure{Source: "stripe", EventID: "evt_1", Last: recently, Reason: "card declined"},
		testsql.Failure{Source: "stripe", EventID: "evt_2", Last: recently, Reason: "card declined"},
		testsql.Failure{Source: "stripe", EventID: "evt_3", Last: longAgo, Reason: "record not found"},
	))
	return i
}

func (i *incident) check(err error) {
	i.t.Helper()
	if err != nil {
		i.t.Fatal(err)
	}
}

func (i *incident) ui(options tickets.Options) http.Handler {
	output := logger.New(log.New(&i.log, "", 0), logger.Config{LogLevel: logger.Warn})
	return tickets.NewHandler(i.db.Session(&gorm.Session{Logger: output}), options)
}

// kill adds dead letters.
func (i *incident) kill(source, errorText string, ids ...string) {
	i.t.Helper()
	i.deliver(source, idempotency.Permanent(errors.New(errorText)), ids...)
}

// queue adds messages that have had no attempt.
func (i *incident) queue(source string, ids ...string) {
	i.t.Helper()
	for _, id := range ids {
		i.check(i.inbox.Add(i.db, inbox.Message{Source: source, ID: id}))
	}
}

// cancel adds cancelled messages.
func (i *incident) cancel(source string, ids ...string) {
	i.t.Helper()
	i.queue(source, ids...)
	for _, id := range ids {
		_, err := i.inbox.Cancel(i.t.Context(), inbox.Filter{Source: source, ID: id})
		i.check(err)
	}
}

// deliver adds messages whose first attempts fail.
func (i *incident) deliver(source string, failure error, ids ...string) {
	i.t.Helper()
	for _, id := range ids {
		i.deliverMessage(inbox.Message{Source: source, ID: id, Body: []byte(`{"card":"payload-4242"}`)}, failure)
	}
}

func (i *incident) deliverMessage(message inbox.Message, failure error) {
	i.t.Helper()
	i.errors[message.ID] = failure
	i.check(i.inbox.Add(i.db, message))
	i.work()
}

func (i *incident) work() {
	i.t.Helper()
	i.check(i.inbox.RunOnce(i.t.Context()))
}

// copyDeadLetter adds count copies of the only message, which all have the same times. Their IDs are "copy-0" and so on.
func (i *incident) copyDeadLetter(count int) {
	i.t.Helper()
	const columns = "source, body_hash, run_at, running, attempts, pauses, received_at, failed_at, safe_until, last_error, header, body"
	id := "'copy-' || (a.n * 200 + b.n)"
	if testdb.Of(i.t).Has(testdb.MySQL) {
		id = "CONCAT('copy-', a.n * 200 + b.n)"
	}
	var rows []string
	for n := range 200 {
		rows = append(rows, fmt.Sprintf("SELECT %d AS n", n))
	}
	numbers := strings.Join(rows, " UNION ALL ")
	execSQL(i.t, i.db, fmt.Sprintf(`INSERT INTO idempotency_keys_inbox (event_id, %[1]s)
		SELECT %[2]s, %[1]s FROM idempotency_keys_inbox, (%[3]s) a, (%[3]s) b WHERE a.n * 200 + b.n < %[4]d`, columns, id, numbers, count))
}

// backdate sets a time column of an event's messages to longAgo.
func (i *incident) backdate(column, id string) {
	i.t.Helper()
	at := longAgo.Format("2006-01-02 15:04:05.000000")
	if testdb.Of(i.t).Has(testdb.PostgreSQL) {
		at += "Z"
	}
	execSQL(i.t, i.db, fmt.Sprintf("UPDATE idempotency_keys_inbox SET %s = '%s' WHERE event_id = '%s'", column, at, id))
}

// wantIDs compares the sorted event IDs of a table's rows.
func (i *incident) wantIDs(tableAndCondition string, want ...string) {
	i.t.Helper()
	var got []string
	i.check(i.db.Raw("SELECT event_id FROM " + tableAndCondition).Scan(&got).Error)
	slices.Sort(got)
	if !slices.Equal(got, want) {
		i.t.Errorf("%s: got %q, want %q", tableAndCondition, got, want)
	}
}

func (i *incident) wantDead(want ...string) {
	i.t.Helper()
	i.wantIDs("idempotency_keys_inbox WHERE run_at IS NULL", want...)
}

func (i *incident) wantTypicalDead() {
	i.t.Helper()
	i.wantDead("gh-1 77", "gh-2 77", "sh-1", "sh-2", "sh-3")
}

// link returns the target of the first link with a label, after the first occurrence of a text on a page.
func link(t *testing.T, h http.Handler, target, after, label string) string {
	t.Helper()
	_, _, body := get(t, h, target)
	_, rest, _ := strings.Cut(body, after)
	match := regexp.MustCompile(`href="([^"]*)">(?:<bdi[^>]*>)?` + regexp.QuoteMeta(label) + `<`).FindStringSubmatch(rest)
	if match == nil {
		t.Fatalf("%s: got a page without a link %q after %q:\n%s", target, label, after, body)
	}
	return "/" + html.UnescapeString(match[1])
}

var orderField = regexp.MustCompile(`name="order" value="([^"]*)"`)

// confirm opens a confirmation page, checks its question, and returns its form.
func confirm(t *testing.T, h http.Handler, target, question string) url.Values {
	t.Helper()
	_, _, body := get(t, h, target)
	match := orderField.FindStringSubmatch(body)
	if match == nil || !strings.Contains(body, "<h2>"+question+"</h2>") {
		t.Fatalf("%s: got a page without a form or %q:\n%s", target, question, body)
	}
	return url.Values{"order": {match[1]}}
}

func newPost(target, form string) *http.Request {
	r := httptest.NewRequest(http.MethodPost, target, strings.NewReader(form))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	return r
}

func serve(h http.Handler, r *http.Request) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w
}

// submit posts a form, and checks the page that the response redirects to.
func submit(t *testing.T, h http.Handler, form url.Values, want ...string) {
	t.Helper()
	w := serve(h, newPost("/", form.Encode()))
	location := w.Header().Get("Location")
	if w.Code != http.StatusSeeOther || !strings.HasPrefix(location, "?") {
		t.Fatalf("got status %d and the location %q, want 303 and only a query:\n%s", w.Code, location, w.Body)
	}
	checkPages(t, h, []pageCheck{{target: "/" + location, want: want}})
}

func wantStatus(t *testing.T, h http.Handler, target string, want int, text string) {
	t.Helper()
	status, _, body := get(t, h, target)
	if status != want || !strings.Contains(body, text) || orderField.MatchString(body) {
		t.Errorf("%s: got status %d, want %d with %q and without a form:\n%.3000s", target, status, want, text, body)
	}
}
