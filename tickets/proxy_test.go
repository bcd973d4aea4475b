package tickets_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
)

func TestDeniedActionIsExplainedAndLogged(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newTypicalIncident(t)
		h := i.ui(allEnabled)
		form := confirm(t, h, "/?confirm=discard&dead", "Discard 5 dead letters?").Encode()
		newRequest := func(host, fetchSite string) *http.Request {
			r := newPost("/", form)
			r.Host = host
			r.Header.Set("Origin", "http://admin.example:8080")
			r.Header.Set("Sec-Fetch-Site", fetchSite)
			return r
		}

		for fetchSite, want := range map[string]string{"": "reverse proxy has changed Host", "cross-site": "from another site"} {
			w := serve(h, newRequest("admin.example", fetchSite))
			if w.Code != http.StatusForbidden || !strings.Contains(w.Body.String(), want) {
				t.Errorf("got status %d, want 403 and %q:\n%s", w.Code, want, w.Body)
			}
		}
		const denial = `denied an action, origin="http://admin.example:8080" host="admin.example"`
		if strings.Count(i.log.String(), denial) != 2 {
			t.Errorf("want %q twice in the log:\n%s", denial, &i.log)
		}
		i.wantTypicalDead()

		if w := serve(h, newRequest("admin.example:8080", "")); w.Code != http.StatusSeeOther {
			t.Errorf("with the port in Host: got status %d, want 303", w.Code)
		}
	})
}
