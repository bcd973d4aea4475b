package tickets_test

import (
	"html"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// tab uses the web UI as a browser does, through a reverse proxy that removes a path prefix.
type tab struct {
	t        *testing.T
	client   *http.Client
	location *url.URL

	// page is the HTML of the current page, after its style sheet.
	page string
}

const proxyPrefix = "/tools/shop"

// behindProxy returns the address of a handler that is mounted behind a reverse proxy.
func behindProxy(t *testing.T, h http.Handler) (proxy *httptest.Server, address string) {
	t.Helper()
	application := httptest.NewServer(h)
	t.Cleanup(application.Close)
	upstream := &url.URL{Scheme: "http", Host: application.Listener.Addr().String()}
	proxy = httptest.NewServer(http.StripPrefix(proxyPrefix, httputil.NewSingleHostReverseProxy(upstream)))
	t.Cleanup(proxy.Close)
	return proxy, proxy.URL + proxyPrefix + "/events"
}

func newTab(t *testing.T, h http.Handler) *tab {
	t.Helper()
	proxy, address := behindProxy(t, h)
	location, err := url.Parse(address)
	if err != nil {
		t.Fatal(err)
	}
	return &tab{t: t, client: proxy.Client(), location: location}
}

func (b *tab) load(method, reference string, form url.Values) *tab {
	b.t.Helper()
	target, err := b.location.Parse(reference)
	if err != nil {
		b.t.Fatal(err)
	}
	request, err := http.NewRequestWithContext(b.t.Context(), method, target.String(), strings.NewReader(form.Encode()))
	if err != nil {
		b.t.Fatal(err)
	}
	request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	response, err := b.client.Do(request)
	if err != nil {
		b.t.Fatal(err)
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		b.t.Fatal(err)
	}
	b.location = response.Request.URL
	_, b.page, _ = strings.Cut(string(body), "</style>")
	return b
}

func (b *tab) open(query string) *tab {
	b.t.Helper()
	return b.load(http.MethodGet, query, nil)
}

func (b *tab) search(text string) *tab {
	b.t.Helper()
	return b.open("?id=" + url.QueryEscape(text))
}

var (
	anchor      = regexp.MustCompile(`<a [^>]*href="([^"]*)"[^>]*>(.*?)</a>`)
	tag         = regexp.MustCompile(`<[^>]*>`)
	hiddenField = regexp.MustCompile(`<input type="hidden" name="([^"]*)" value="([^"]*)"`)
	selection   = regexp.MustCompile(`<select name="(group)"><option value="([^"]*)" selected`)
	idCell      = regexp.MustCompile(`<td class="id"><a [^>]*>(.*?)</a>`)
)

func textOf(markup string) string { return html.UnescapeString(tag.ReplaceAllString(markup, "")) }

func (b *tab) main() string {
	_, content, _ := strings.Cut(b.page, "<main>")
	return content
}

// click follows the first link below the header that has exactly this label.
func (b *tab) click(label string) *tab {
	b.t.Helper()
	return b.follow(b.main(), label)
}

// switchTo follows a link of the navigation.
func (b *tab) switchTo(label string) *tab {
	b.t.Helper()
	header, _, _ := strings.Cut(b.page, "<main>")
	return b.follow(header, label)
}

func (b *tab) follow(markup, label string) *tab {
	b.t.Helper()
	for _, match := range anchor.FindAllStringSubmatch(markup, -1) {
		if textOf(match[2]) == label {
			return b.open(html.UnescapeString(match[1]))
		}
	}
	b.t.Fatalf("%s: got a page without a link %q:\n%.3000s", b.location, label, textOf(markup))
	return nil
}

// form returns the hidden fields of the page.
func (b *tab) form() url.Values {
	form := url.Values{}
	for _, match := range hiddenField.FindAllStringSubmatch(b.page, -1) {
		form.Add(match[1], html.UnescapeString(match[2]))
	}
	return form
}

// filterForm is form with the selected group.
func (b *tab) filterForm() url.Values {
	form := b.form()
	for _, match := range selection.FindAllStringSubmatch(b.page, -1) {
		form.Add(match[1], match[2])
	}
	return form
}

func (b *tab) post(form url.Values) *tab {
	b.t.Helper()
	return b.load(http.MethodPost, "?", form)
}

func (b *tab) confirm() *tab {
	b.t.Helper()
	return b.post(b.form())
}

func (b *tab) shows(texts ...string) *tab {
	b.t.Helper()
	for _, text := range texts {
		if got := textOf(b.main()); !strings.Contains(got, text) {
			b.t.Errorf("%s: got a page without %q:\n%.3000s", b.location, text, got)
		}
	}
	return b
}

func (b *tab) lacks(texts ...string) *tab {
	b.t.Helper()
	for _, text := range texts {
		if got := textOf(b.main()); strings.Contains(got, text) {
			b.t.Errorf("%s: got a page with %q:\n%.3000s", b.location, text, got)
		}
	}
	return b
}

// ids returns the event IDs of the page's tables, as they are displayed.
func (b *tab) ids() []string {
	var ids []string
	for _, match := range idCell.FindAllStringSubmatch(b.page, -1) {
		ids = append(ids, textOf(match[1]))
	}
	return ids
}

// lists compares the displayed event IDs, in any order.
func (b *tab) lists(want ...string) *tab {
	b.t.Helper()
	if got := b.ids(); !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))) {
		b.t.Errorf("%s: got the IDs %q, want %q", b.location, got, want)
	}
	return b
}
