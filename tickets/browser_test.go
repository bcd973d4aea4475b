//go:build browser

package tickets_test

import (
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/inbox"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// frame loads the page in an iframe, and records how the browser rendered it.
const frame = `<iframe src="%s" width="%d" height="900" onload="
	const d = this.contentDocument, root = d.documentElement, style = d.defaultView.getComputedStyle(d.querySelector('header'));
	document.body.append(this.width + ' ' + JSON.stringify({
		title: d.title, foreign: d.querySelectorAll('script, img, b, i, u').length, styled: style.display === 'flex',
		fits: root.scrollWidth <= root.clientWidth, found: d.body.innerText.includes('document.title = 1'),
	}))"></iframe>`

// A browser shows stored markup as text, applies the page's style sheet, and fits the page on a phone.
func TestPageInABrowser(t *testing.T) {
	t.Parallel()
	const script = "<script>document.title = 1</script>"
	var frames string
	var want []string
	for _, width := range []int{360, 1200} {
		for query, title := range map[string]string{"": "Events", "id=" + url.QueryEscape(script): script + " – Events", "id=lost-1": "lost-1 – Events"} {
			frames += fmt.Sprintf(frame, "/admin/events?"+query, width)
			want = append(want, fmt.Sprintf(`%d {"title":%q,"foreign":0,"styled":true,"fits":true,"found":%t}`, width, title, query != "id=lost-1"))
		}
	}
	mux := http.NewServeMux()
	mux.Handle("GET /admin/events", tickets.Handler(open(t)))
	mux.HandleFunc("GET /", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "<!doctype html><meta charset=utf-8><body>"+frames)
	})
	server := httptest.NewServer(mux)
	t.Cleanup(server.Close)
	dom := strings.NewReplacer("&lt;", "<", "&gt;", ">").Replace(browse(t, server.URL))
	for _, line := range want {
		if !strings.Contains(dom, line) {
			t.Errorf("got a DOM without %s:\n%s", line, dom)
		}
	}
}

// operator runs some steps in the UI, and records each page's first heading and how the browser rendered it.
const operator = `<!doctype html><meta charset=utf-8><body><iframe width="%d" height="900"></iframe><script>
const frame = document.querySelector('iframe');
const find = (selector, text) => [...frame.contentDocument.querySelectorAll(selector)].find(e => e.textContent.includes(text));
const step = act => new Promise(loaded => { frame.onload = loaded; act(); }).then(() => {
	const d = frame.contentDocument, root = d.documentElement;
	const isClean = !d.querySelector('script, img, b, i, u') && root.scrollWidth <= root.clientWidth;
	document.body.append('[' + d.querySelector('main h2').textContent + (isClean ? '' : ' has markup or overflows') + ']');
});
const click = (selector, text) => step(() => find(selector, text).click());
(async () => {
	await step(() => frame.src = '/admin/events');
	%s
})().catch(error => document.body.append(error));
</script>`

const recovery = `
	await click('nav a', 'Pending');
	await click('nav a', 'Dead letters');
	await click('td.id a', 'markup');
	await click('a.button', 'Discard');
	await click('main button', 'Discard');
	await click('nav a', 'Dead letters');
	find('summary', 'More filters').click();
	find('label', 'Error contains').control.value = 'currency';
	find('label', 'Failed since').control.value = '2026-01-02T03:04';
	await click('header button', 'Filter');
	await click('td.buttons a', 'Retry');
	find('label', 'Force').click();
	await click('main button', 'Retry');
	await click('nav a', 'Failures');
	await click('a.button', 'Dismiss all');
	await click('main button', 'Dismiss');
`

// The forms pass the content security policy and the cross-origin check, also behind a router that changes the path.
func TestRecoveryInABrowser(t *testing.T) {
	t.Parallel()
	for _, width := range []int{390, 1280} {
		i := newTypicalIncident(t)
		i.backdate("safe_until", "sh-1")
		long := strings.Repeat("W", 200)
		i.deliverMessage(
			inbox.Message{Source: "<i>shop</i>", ID: "<b>markup" + long, Body: []byte("<script>" + long), Header: http.Header{"X-Note": {"<img>"}}},
			idempotency.Permanent(errors.New("<u>"+long)),
		)
		mux := http.NewServeMux()
		mux.Handle("/admin/events", http.StripPrefix("/admin", i.ui(allEnabled)))
		mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, operator, width, recovery) })
		server := httptest.NewServer(mux)
		dom := html.UnescapeString(browse(t, server.URL))
		server.Close()

		want := "[Unprocessed events][1 pending message][6 dead letters][<b>markup" + long + "][Discard 1 dead letter?][Discarded 1 message]" +
			"[5 dead letters][3 dead letters][Retry 3 dead letters?][Retried 3 messages]" +
			"[3 unresolved failures][Dismiss 3 unresolved failures?][Dismissed 3 failures]"
		if !strings.Contains(dom, want) {
			t.Errorf("at %d pixels: got a DOM without %s:\n%s", width, want, dom)
		}
		i.wantDead("sh-2", "sh-3")
	}
}

const cancellation = `
	for (const [source, action] of [['github', 'Retry'], ['shopify', 'Discard']]) {
		await step(() => frame.src = '/admin/events?pending');
		find('label', 'Source').control.value = source;
		await click('header button', 'Filter');
		await click('a.button', 'Cancel all');
		await click('main button', 'Cancel');
		await click('main a', 'View the cancelled');
		await click('header button', 'Filter');
		await click('a.button', action + ' all');
		await click('main button', action);
	}
	await click('nav a', 'Dead letters');
	find('label', 'State').control.value = 'cancelled';
	await click('header button', 'Filter');
	await click('td.id a', 'earlier');
`

// The form keeps the period of a cancellation, which has fractions of a second.
func TestCancellationInABrowser(t *testing.T) {
	t.Parallel()
	for _, width := range []int{360, 1280} {
		i := newTypicalIncident(t)
		i.cancel("shopify", "earlier")
		i.queue("shopify", "sh-new")
		i.queue("github", "gh-new")
		mux := http.NewServeMux()
		mux.Handle("/admin/events", i.ui(onlyActions))
		mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, operator, width, cancellation) })
		server := httptest.NewServer(mux)
		dom := browse(t, server.URL)
		server.Close()

		const want = "[Unprocessed events][3 pending messages][1 pending message][Cancel 1 pending message?][Cancelled 1 message]" +
			"[1 cancelled message][1 cancelled message][Retry 1 cancelled message?][Retried 1 message]" +
			"[3 pending messages][2 pending messages][Cancel 2 pending messages?][Cancelled 2 messages]" +
			"[2 cancelled messages][2 cancelled messages][Discard 2 cancelled messages?][Discarded 2 messages]" +
			"[4 dead letters][1 cancelled message][earlier]"
		if !strings.Contains(dom, want) {
			t.Errorf("at %d pixels: got a DOM without %s:\n%s", width, want, dom)
		}
		i.wantDead("earlier", "gh-1 77", "gh-2 77", "sh-1", "sh-2", "sh-3")
	}
}

const nightShift = `
	await click('nav a', 'Dead letters');
	await click('td.reason a', 'no customer');
	find('label', 'Event ID').control.value = 'sh-';
	await click('header button', 'Filter');
	await click('td.id a', 'sh-2');
	await click('a.button', 'Settle');
	await click('main button', 'Settle');
	await click('nav a', 'Pending');
	await click('a.button', 'Cancel all');
	await click('main button', 'Cancel');
	await click('main a', 'View the cancelled');
	find('label', 'Cancelled since').control.value = '2026-01-02T03:04';
	await click('header button', 'Filter');
`

// The form keeps a group, and accepts a whole minute in place of a time with milliseconds.
func TestSettlingAndFilteringInABrowser(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		application := httptest.NewServer(i.ui(allEnabled))
		defer application.Close()
		proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: application.Listener.Addr().String()})
		mux := http.NewServeMux()
		mux.Handle("/admin/events", http.StripPrefix("/admin", proxy))
		mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, operator, 360, nightShift) })
		server := httptest.NewServer(mux)
		defer server.Close()

		const want = "[Unprocessed events][5 dead letters][2 dead letters][2 dead letters][sh-2][Settle this event?][Settled the event]" +
			"[1 pending message][Cancel 1 pending message?][Cancelled 1 message][1 cancelled message][1 cancelled message]"
		if dom := browse(t, server.URL); !strings.Contains(dom, want) {
			t.Errorf("got a DOM without %s:\n%s", want, dom)
		}
		i.wantIDs("idempotency_keys", "sh-2")
	})
}

const longNames = `
	await step(() => frame.src = '/admin/events?id=long-header');
	await step(() => frame.src = '/admin/events?event=missing&source=' + 'W'.repeat(180));
`

func TestLongNamesDoNotWidenThePageInABrowser(t *testing.T) {
	t.Parallel()
	i := newTypicalIncident(t)
	header := fmt.Sprintf(`{%q: ["value"]}`, strings.Repeat("W", 180))
	execSQL(t, i.db, testsql.InsertKeys(t, testsql.Key{Source: "shop", EventID: "long-header", ClaimedAt: longAgo, Status: 200, Header: header}))
	for _, width := range []int{360, 700, 1280} {
		mux := http.NewServeMux()
		mux.Handle("/admin/events", i.ui(onlyActions))
		mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, operator, width, longNames) })
		server := httptest.NewServer(mux)
		dom := browse(t, server.URL)
		server.Close()

		if want := "[Unprocessed events][long-header][missing]"; !strings.Contains(dom, want) {
			t.Errorf("at %d pixels: got a DOM without %s:\n%s", width, want, dom)
		}
	}
}

const firstScreens = `
	const report = (name, ok) => document.body.append('[' + name + (ok ? '' : ' fails') + ']');
	const isOnScreen = element => element.getBoundingClientRect().bottom < 660;
	report('counts', isOnScreen(find('.backlog td', 'stripe')));
	report('folded remedy', !find('.remedy', 'idempotency list').checkVisibility());
	report('no URL', !find('main', '').textContent.includes('https://'));
	await click('nav a', 'Dead letters');
	report('list', isOnScreen(find('td.reason', 'no customer')));
	report('folded filter', !find('label', 'Error contains').checkVisibility());
	await step(() => frame.src = '/admin/events?dead&error=currency');
	report('filter in use', find('label', 'Error contains').checkVisibility());
`

func TestIncidentComesFirstInABrowser(t *testing.T) {
	t.Parallel()
	i := newTypicalIncident(t)
	i.backdate("received_at", "sh-waiting")
	i.backdate("run_at", "sh-waiting")
	i.deliver(strings.Repeat("w", 250), nil, "in the chart's legend")
	mux := http.NewServeMux()
	mux.Handle("/admin/events", i.ui(allEnabled))
	mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, operator, 390, firstScreens) })
	server := httptest.NewServer(mux)
	defer server.Close()

	const want = "[Unprocessed events][counts][folded remedy][no URL][5 dead letters][list][folded filter][3 dead letters][filter in use]"
	if dom := browse(t, server.URL); !strings.Contains(dom, want) {
		t.Errorf("got a DOM without %s:\n%s", want, dom)
	}
}

const recoveryOfAKey = `
	find('label', 'Event ID').control.value = %q;
	await click('header button', 'Search');
	await click('td.id a', 'paid');
	await click('a.button', 'Retry last');
	await click('main button', 'Retry');
	await click('dd a', 'WWW');
	await click('main a', 'View pending messages with exactly');
	await click('header button', 'Filter');
	await click('a.button', 'Cancel all');
	await click('main button', 'Cancel');
`

// The longest key fits on a phone, and keeps its spaces in the forms.
func TestOrderingKeyInABrowser(t *testing.T) {
	t.Parallel()
	key := " <b>" + strings.Repeat("W", 250) + " "
	for _, width := range []int{360, 1280} {
		i := newIncident(t)
		i.block(key, "paid", "created")
		i.block(strings.TrimSpace(key), "other-1", "other-2")
		mux := http.NewServeMux()
		mux.Handle("/admin/events", i.ui(allEnabled))
		mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, operator, width, fmt.Sprintf(recoveryOfAKey, key))
		})
		server := httptest.NewServer(mux)
		dom := html.UnescapeString(browse(t, server.URL))
		server.Close()

		heading := fmt.Sprintf("[Ordering key %q]", key)
		want := heading + "[paid][Retry 1 message last?][Moved and retried 1 message]" +
			heading + "[2 pending messages][2 pending messages][Cancel 2 pending messages?][Cancelled 2 messages]"
		if !strings.Contains(dom, want) {
			t.Errorf("at %d pixels: got a DOM without %s:\n%s", width, want, dom)
		}
		i.wantDead("created", "other-1", "paid")
	}
}

const overlaps = `
	for (const query of ['', '?dead', '?pending', '?failed', '?id=sh-1']) {
		await step(() => frame.src = '/admin/events' + query);
		for (const cell of frame.contentDocument.querySelectorAll('th, td:not(.response)')) {
			if (cell.scrollWidth > cell.clientWidth) document.body.append('[' + cell.className + ' is too wide]');
		}
	}
`

func TestEnlargedTextStaysInItsColumnInABrowser(t *testing.T) {
	t.Parallel()
	i := newTypicalIncident(t)
	i.addKeys("sh-10")
	mux := http.NewServeMux()
	mux.Handle("/admin/events", i.ui(allEnabled))
	mux.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintf(w, operator, 1280, overlaps) })
	server := httptest.NewServer(mux)
	defer server.Close()

	const want = "[Unprocessed events][Unprocessed events][5 dead letters][1 pending message][3 unresolved failures][Exactly this ID]"
	for _, setting := range []string{"minimumFontSize=24", "defaultFontSize=24"} {
		if dom := browse(t, server.URL, "--blink-settings="+setting); !strings.Contains(dom, want+"</body>") {
			t.Errorf("%s: got a DOM that does not end with %s:\n%s", setting, want, dom)
		}
	}
}

// browse returns Chromium's DOM after all frames have loaded.
func browse(t *testing.T, address string, flags ...string) string {
	t.Helper()
	args := []string{
		"--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update",
		"--disable-sync", "--user-data-dir=" + t.TempDir(), "--virtual-time-budget=5000", "--dump-dom", address,
	}
	if os.Geteuid() == 0 { // Chromium does not start as root otherwise.
		args = append([]string{"--no-sandbox"}, args...)
	}
	command := exec.CommandContext(t.Context(), "chromium", append(flags, args...)...)
	var messages strings.Builder
	command.Stderr = &messages
	dom, err := command.Output()
	if err != nil {
		t.Fatalf("%v\n%s", err, &messages)
	}
	return string(dom)
}
