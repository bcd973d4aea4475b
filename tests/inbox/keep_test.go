package inbox_test

import (
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/tests/fixture"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestKeepNamesWhatIsStored(t *testing.T) {
	t.Parallel()
	cases := map[string]struct {
		keep            []string
		pattern, target string

		// want has the stored URL, and the header X-Verification-Status. A dash stands for notStored.
		want string
	}{
		"nothing":       {keep: []string{}, pattern: "/hooks/{id}", target: "/hooks/hunter2?a=hunter2", want: "/hooks/-?a=- -"},
		"header":        {keep: []string{"x-verification-status"}, pattern: "/", target: "/a/b", want: "/a/b approved"},
		"header prefix": {keep: []string{"X-Verif*"}, pattern: "/", target: "/", want: "/ approved"},
		"parameter":     {keep: []string{"?code"}, pattern: "/", target: "/?b=hunter2&%63ode=1+2&Code=hunter2", want: "/?b=-&%63ode=1+2&Code=- -"},
		"bare secret":   {keep: []string{"?a"}, pattern: "/", target: "/?hunter2&a&hunter2==", want: "/?-=-&a&-=- -"},
		"whole query":   {keep: []string{"?*"}, pattern: "/", target: "/?token=1&b", want: "/?token=1&b -"},
		"short value":   {keep: []string{"{shop}"}, pattern: "POST /v1/{shop}/{id}", target: "/v1/10/1", want: "/v1/10/- -"},
		"equal values":  {keep: []string{"{shop}"}, pattern: "/{shop}/{id}", target: "/1/1", want: "/1/1 -"},
		"subtree":       {keep: []string{}, pattern: "/hooks/{secret}/", target: "/hooks/hunter2/orders/paid", want: "/hooks/-/orders/paid -"},
		"rest of path":  {keep: []string{"{shop}"}, pattern: "example.com/{shop}/{rest...}", target: "/a/hunter%32/b", want: "/a/- -"},
	}
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		for name, c := range cases {
			sender := webhook.GitHub(secret)
			sender.Source = name
			sender.Keep = c.keep
			var got list[string]
			mux := http.NewServeMux()
			mux.Handle(c.pattern, a.Webhook(sender, func(_ *gorm.DB, event webhook.Event) error {
				got.add(event.URL.String() + " " + event.Header.Get("X-Verification-Status"))
				return nil
			}))
			deliver(t, mux, signed(t, "github", c.target, "{}", "X-GitHub-Delivery", "1", "X-Verification-Status", "approved"))
			a.requireNotStored("hunter")
			a.runOnce()
			requireList(t, name, &got, strings.ReplaceAll(c.want, "-", notStored))
		}
	})
}

func TestBeforeStoreRemovesASecretFromThePath(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		sender := webhook.GitHub(secret)
		sender.BeforeStore = func(_ *http.Request, event *webhook.Event) { event.URL.Path = "/hooks" }
		r := signed(t, "github", "/hooks/hunter2", "{}", "X-GitHub-Delivery", "1")
		deliver(t, a.Webhook(sender, storeEvent), r)
		a.requireCounts(1, 0)
		a.requireNotStored("hunter2")
		requireEqual(t, "the request's own path", r.URL.Path, "/hooks/hunter2")
	})
}

func TestInvalidNameInKeepPanics(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		for _, name := range []string{"", "X-Tenant ", "X-A, X-B", "X-Tenant:", "{shop", "{rest...}", ":shop", "?", "?a&b"} {
			sender := webhook.GitHub(secret)
			sender.Keep = []string{name}
			requirePanic(t, name, func() { webhook.Accept(a.db, sender, new(jsonQueue).store) })
		}
	})
}

// Without that header, a worker would not find the key under the event's earlier ID.
func TestEventIsNotStoredWithoutTheHeaderOfItsEarlierID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		sender := webhook.GitHub(secret)
		sender.EarlierID = webhook.HeaderID("X-Earlier")
		post := func() int {
			r := signed(t, "github", "/", "{}", "X-GitHub-Delivery", "1", "X-Earlier", "0")
			return serve(webhook.Accept(a.db, sender, new(jsonQueue).store), r).Code
		}
		requireEqual(t, "status", post(), http.StatusInternalServerError)
		a.requireLogged("add it to Sender.Keep", 1)
		sender.Keep = []string{"X-Earlier"}
		requireEqual(t, "status with Keep", post(), http.StatusOK)
	})
}

// GitHub does not retry, so the list is the event's only trace.
func TestEventWithAnUnnamedQueryIsListedAsFailed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		r := signed(t, "github", "/hook?team=x", "{}", "X-GitHub-Delivery", "1")
		requireStatus(t, serve(a.Webhook(webhook.GitHub(secret), storeEvent), r), http.StatusInternalServerError)
		fixture.AwaitFailureRows(t, a.db, "source = 'github' AND event_id = '1' AND reason LIKE 'Sender.Keep is nil%'", 1)
	})
}

func TestDuplicateInTheQueryIsRecognizedAfterKeepHasChanged(t *testing.T) {
	eachEntryPoint(t, setup{}, func(t *testing.T, a *app, enter entryPoint) {
		sender := querySender()
		for _, keep := range [][]string{{"?id"}, {"?id", "?amount"}, {"?*"}} {
			sender.Keep = keep
			requireEqual(t, "settled", enter(a, sender, signed(t, "github", "/?id=1&amount=5&token=a", ""), "1"), true)
		}
		a.requireOrders("1")
	})
}

func TestKeptParameterIsComparedWhateverElseTheQueryHas(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		endpoint := a.Webhook(querySender(), storeEvent)
		for _, target := range []string{"/?id=1&amount=5", "/?id=1&amount=5&retry=1", "/?id=1&amount=500&retry=2"} {
			deliver(t, endpoint, signed(t, "github", target, ""))
			a.runOnce()
		}
		a.requireOrders("1")
		requireContains(t, a.onlyDeadLetter().LastError, "different payload")
	})
}

// This pattern and its values are those of chi.
func TestWildcardInsideASegmentIsNotStored(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newAppWithoutTable(t, setup{})
		sender := webhook.GitHub(secret)
		sender.Keep = []string{}
		r := signed(t, "github", "/hooks/hunter2.json", "{}", "X-GitHub-Delivery", "1")
		r.Pattern = "/{token:[a-z0-9]{7}}.json"
		r.SetPathValue("token", "hunter2")
		var queue jsonQueue
		deliver(t, webhook.Accept(a.db, sender, queue.store), r)
		requireEqual(t, "path", queue.last(t).URL.Path, "/hooks/"+notStored+".json")
	})
}

func TestUnstoredValueIsNeitherAnIDNorAnOrderingKey(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		requireError(t, a.Add(a.db, job("order:"+notStored)), idempotency.ErrInvalidKey)

		sender := webhook.GitHub(secret)
		sender.OrderingKey = func(event webhook.Event) (string, error) { return event.Header.Get("X-Tenant"), nil }
		r := signed(t, "github", "/", "{}", "X-GitHub-Delivery", "1", "X-Tenant", "acme")
		requireStatus(t, serve(a.Webhook(sender, storeEvent), r), http.StatusInternalServerError)
		requireContains(t, a.onlyDeadLetter().LastError, "add it to webhook.Sender.Keep")
		fixture.AssertListedFailures(t, a.db) // The dead letter is its record.
	})
}
