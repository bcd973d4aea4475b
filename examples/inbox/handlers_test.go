package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"testing"

	"golang.org/x/time/rate"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const secret = "test"

func TestRedeliveredEventIsAnnouncedOnce(t *testing.T) {
	t.Parallel()
	app := newTestApp(t)
	for range 2 {
		app.deliver(change{event: 1, repository: 1, issue: 7, action: "opened"}.request())
		app.process()
	}

	app.requirePosts("#7 opened: in repository 1")
	app.requireActivities(Activity{ID: 1, Issue: "repo-1/issue-7", Action: "opened", PostID: "post-1"})
}

func TestOtherEventsAreIgnored(t *testing.T) {
	t.Parallel()
	app := newTestApp(t)
	comment := change{event: 1, repository: 1, issue: 7, action: "created"}.request()
	comment.Header.Set("X-Github-Event", "issue_comment")
	app.deliver(comment)
	app.process()

	app.requirePosts()
	app.requireActivities()
}

func TestRejectedPostHoldsBackOnlyItsIssue(t *testing.T) {
	t.Parallel()
	app := newTestApp(t)
	app.chat.rejection = http.StatusTooManyRequests
	app.deliver(change{event: 1, repository: 1, issue: 7, action: "opened"}.request())
	app.deliver(change{event: 2, repository: 1, issue: 7, action: "closed"}.request())
	app.deliver(change{event: 3, repository: 2, issue: 7, action: "opened"}.request())
	app.process()
	app.requirePosts("#7 opened: in repository 2")

	// End the delay of an hour that the service has requested.
	must(t, app.gormDB.Exec(`UPDATE idempotency_keys_inbox SET run_at = now()
		WHERE attempts = 1 AND run_at > now() + interval '30 minutes'`).Error)
	app.process()
	app.requirePosts("#7 opened: in repository 2", "#7 opened: in repository 1", "#7 closed: in repository 1")
}

func TestInvalidPostIsADeadLetter(t *testing.T) {
	t.Parallel()
	app := newTestApp(t)
	app.chat.rejection = http.StatusBadRequest
	app.deliver(change{event: 1, repository: 1, issue: 7, action: "opened"}.request())
	app.process()

	stats, err := app.in.Stats(t.Context())
	if err != nil || stats.Dead != 1 {
		t.Fatalf("got %d dead letters and error %v, want 1", stats.Dead, err)
	}
}

// CrashPoints needs the handler to run during the request, so this test passes it to webhook.Handler.
func TestHandlerSurvivesCrashes(t *testing.T) {
	t.Parallel()
	app := newTestApp(t)
	endpoint := func(gormDB *gorm.DB) http.Handler {
		return webhook.Handler(gormDB, webhook.GitHub(secret), recordActivity(app.in))
	}
	request := func(event int) *http.Request { return gormtest.GitHub(event).Request(secret) }
	gormtest.CrashPoints(t, app.gormDB, gormtest.Serve(endpoint, request))
}

// testApp has the program's handlers on a new database, without a server or workers.
type testApp struct {
	t      *testing.T
	gormDB *gorm.DB
	in     *inbox.Inbox
	routes http.Handler
	chat   *fakeChat
}

func newTestApp(t *testing.T) *testApp {
	gormDB := gormtest.Open(t)
	gormtest.MigrateInbox(t, gormDB)
	must(t, gormDB.AutoMigrate(&Activity{}))
	in, err := newInbox(gormDB)
	must(t, err)

	chat := &fakeChat{}
	service := httptest.NewServer(chat)
	t.Cleanup(service.Close)
	client := newChat(service.URL)
	client.limiter.SetLimit(rate.Inf)
	return &testApp{t: t, gormDB: gormDB, in: in, routes: register(in, secret, client), chat: chat}
}

func (a *testApp) deliver(request *http.Request) {
	a.t.Helper()
	response := httptest.NewRecorder()
	a.routes.ServeHTTP(response, request)
	if response.Code != http.StatusOK {
		a.t.Fatalf("got status %d: %s", response.Code, response.Body)
	}
}

// process runs the messages that are due, including those that their handlers add.
func (a *testApp) process() {
	a.t.Helper()
	must(a.t, a.in.RunOnce(a.t.Context()))
}

func (a *testApp) requirePosts(want ...string) {
	a.t.Helper()
	if got := a.chat.texts(); !slices.Equal(got, want) {
		a.t.Fatalf("got posts %q, want %q", got, want)
	}
}

func (a *testApp) requireActivities(want ...Activity) {
	a.t.Helper()
	var got []Activity
	must(a.t, a.gormDB.Order("id").Find(&got).Error)
	if !slices.Equal(got, want) {
		a.t.Fatalf("got activities %+v, want %+v", got, want)
	}
}

// change describes an "issues" event.
type change struct {
	event      int
	repository int
	issue      int
	action     string
}

func (c change) request() *http.Request {
	fixture := gormtest.GitHub(c.event)
	fixture.Header.Set("X-Github-Hook-Id", "42")
	fixture.Body = fmt.Appendf(nil, `{"action":%q,"issue":{"number":%d,"title":"in repository %d"},"repository":{"id":%[3]d}}`,
		c.action, c.issue, c.repository)
	request := fixture.Request(secret)
	request.URL.Path = "/webhooks/github"
	return request
}

// fakeChat stores one post for each idempotency key.
type fakeChat struct {
	mu        sync.Mutex
	rejection int // if set, the status of the next response
	keys      []string
	posts     []string
}

func (c *fakeChat) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	text, err := io.ReadAll(r.Body)
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.rejection != 0 {
		w.Header().Set("Retry-After", "3600")
		w.WriteHeader(c.rejection)
		c.rejection = 0
		return
	}
	key := r.Header.Get("Idempotency-Key")
	if !slices.Contains(c.keys, key) {
		c.keys = append(c.keys, key)
		c.posts = append(c.posts, string(text))
	}
	_ = json.NewEncoder(w).Encode(map[string]string{"id": fmt.Sprint("post-", slices.Index(c.keys, key)+1)})
}

func (c *fakeChat) texts() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.posts)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
