//go:build browser

package tickets_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"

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
	var frames string
	var want []string
	for _, width := range []int{360, 1200} {
		for query, title := range map[string]string{"": "Events", "id=%3Cscript": "<script>document.title = 1</script> – Events", "id=lost": "lost-1 – Events"} {
			frames += fmt.Sprintf(frame, "/admin/events?"+query, width)
			want = append(want, fmt.Sprintf(`%d {"title":%q,"foreign":0,"styled":true,"fits":true,"found":%t}`, width, title, query != "id=lost"))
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

// browse returns Chromium's DOM after all frames have loaded.
func browse(t *testing.T, address string) string {
	t.Helper()
	args := []string{
		"--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update",
		"--disable-sync", "--user-data-dir=" + t.TempDir(), "--virtual-time-budget=5000", "--dump-dom", address,
	}
	if os.Geteuid() == 0 { // Chromium does not start as root otherwise.
		args = append([]string{"--no-sandbox"}, args...)
	}
	command := exec.CommandContext(t.Context(), "chromium", args...)
	var messages strings.Builder
	command.Stderr = &messages
	dom, err := command.Output()
	if err != nil {
		t.Fatalf("%v\n%s", err, &messages)
	}
	return string(dom)
}
