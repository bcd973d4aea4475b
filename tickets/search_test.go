package tickets_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testsql"
	"github.com/gorm-idempotency/idempotency/tickets"
)

// pageCheck specifies text that a page must and must not contain.
type pageCheck struct {
	target  string
	want    []string
	notWant []string
}

func checkPages(t *testing.T, h http.Handler, checks []pageCheck) {
	t.Helper()
	for _, check := range checks {
		status, _, body := get(t, h, check.target)
		if status != http.StatusOK {
			t.Errorf("%s: got status %d, want 200", check.target, status)
		}
		for _, text := range check.want {
			if !strings.Contains(body, text) {
				t.Errorf("%s: got a page without %q:\n%.3000s", check.target, text, body)
			}
		}
		for _, text := range check.notWant {
			if strings.Contains(body, text) {
				t.Errorf("%s: got a page with %q:\n%.3000s", check.target, text, body)
			}
		}
	}
}

func TestSources(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		failure := testsql.Failure{Source: "slack", EventID: "Ev1", Last: time.Now(), Reason: "declined"}
		execSQL(t, db, testsql.InsertFailures(t, failure))
		checkPages(t, tickets.Handler(db), []pageCheck{
			{target: "/?source=stripe", want: []string{`<option value="slack">`}},
			{target: "/?source=slack", want: []string{"Ev1"}, notWant: []string{"stored for the source"}},
			{target: "/?source=+stripe%0A", want: []string{"stored for the source", `Did you mean <a href="?source=stripe">`}},
			{
				target: "/?source=Stripe&id=evt_1",
				want:   []string{"stored for the source", `Did you mean <a href="?id=evt_1&amp;source=stripe">`, `<option value="Stripe" selected>`},
			},
			{target: "/?source=Stripe&event=evt_1", want: []string{`Did you mean <a href="?event=evt_1&amp;source=stripe">`}},
			{
				target:  "/?failed&source=%3Cb%3E",
				want:    []string{"stored for the source", "No unresolved failures match"},
				notWant: []string{"Did you mean", "<b>"},
			},
		})
	})
}

// The link to an event or an ordering key has a source, which must not narrow the next search.
func TestSearchFormSelectsOnlyAChosenSource(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		i := newIncident(t)
		i.block("1234", "paid")
		selected := []string{`<option value="shopify" selected>`}
		offered := []string{`<option value="shopify">`}
		checkPages(t, tickets.Handler(i.db), []pageCheck{
			{target: "/?source=shopify&event=paid", want: offered},
			{target: "/?source=shopify&ordering_key=1234", want: offered},
			{target: "/?id=paid", notWant: selected},
			{target: "/?source=shopify&id=paid", want: selected},
			{target: "/?source=shopify", want: selected},
			{target: "/?dead&source=shopify&ordering_key=1234", want: selected},
		})
	})
}

// A search ignores the white space around an ID, unless an event has it. The address of an event never does.
func TestEventIDWithWhiteSpace(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		execSQL(t, db, testsql.InsertKeys(t,
			testsql.Key{Source: "shop", EventID: "order", ClaimedAt: longAgo, Status: 200, Body: "plain body"},
			testsql.Key{Source: "shop", EventID: "order ", ClaimedAt: longAgo, Status: 200, Body: "padded body"},
		))
		checkPages(t, tickets.Handler(db), []pageCheck{
			{target: "/?id=%EF%BB%BF+evt_1%C2%A0%0D%0A", want: []string{"Processed"}},
			{target: "/?source=stripe&event=%09evt_1+", want: []string{"Not found"}},
			{target: "/?event=+evt_1", want: []string{"Processed"}},
			{target: "/?source=shop&event=order", want: []string{"plain body"}},
			{target: "/?source=shop&event=order+", want: []string{"padded body"}},
		})
	})
}
