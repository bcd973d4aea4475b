package main

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"

// deliverTo runs the deliver command, checks its exit status, and returns its output.
func deliverTo(t *testing.T, want int, url string, flags ...string) string {
	t.Helper()
	var out bytes.Buffer
	if status := run(t.Context(), append([]string{"deliver", url}, flags...), &out, &out); status != want {
		t.Errorf("%s %q: got status %d, want %d\n%s", url, flags, status, want, &out)
	}
	if strings.Contains(out.String(), secret) {
		t.Errorf("%s: the secret is printed\n%s", url, &out)
	}
	return out.String()
}

// For each provider, package webhook accepts the command's signatures. Each run sends a new event, which is processed
// once.
func TestDeliverToEachSender(t *testing.T) {
	t.Parallel()
	type effect struct{ Event string }
	db := gormtest.Open(t)
	if err := db.AutoMigrate(&effect{}); err != nil {
		t.Fatal(err)
	}
	endpoints := http.NewServeMux()
	server := httptest.NewServer(endpoints)
	defer server.Close()
	senders := map[string]webhook.Sender{
		"stripe":   webhook.Stripe(secret),
		"github":   webhook.GitHub(secret),
		"shopify":  webhook.Shopify(secret),
		"slack":    webhook.Slack(secret),
		"standard": webhook.StandardWebhooks("standard", secret),
		"gitlab":   webhook.GitLab(secret),
		"paddle":   webhook.Paddle(secret),
		"square":   webhook.Square("https://example.com/square", secret),
		"twilio":   webhook.Twilio("https://example.com/twilio", secret),
	}
	for name, sender := range senders {
		endpoints.Handle("/"+name, webhook.Handler(db, sender, func(tx *gorm.DB, event webhook.Event) error {
			return tx.Create(&effect{Event: event.Source}).Error
		}))
	}
	owner := func(r *http.Request) string { return strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ") }
	endpoints.Handle("/api", webhook.IdempotencyKey(db, owner)(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = db.WithContext(r.Context()).Create(&effect{Event: "api"})
		http.Error(w, "no such order", http.StatusNotFound) // This response is stored and replayed.
	})))
	file := filepath.Join(t.TempDir(), "event.json")
	if err := os.WriteFile(file, []byte(`{"id": "evt_1", "n": 9007199254740993}`), 0o600); err != nil {
		t.Fatal(err)
	}
	for name := range eventTemplates {
		effects := func() (count int64) {
			db.Model(&effect{}).Where("event = ?", name).Count(&count)
			return count
		}
		signedURL := "https://example.com/" + name
		for n, flags := range [][]string{{"--times", "9"}, {"--body", file}, {"--id", "evt_2"}} {
			out := deliverTo(t, 0, server.URL+"/"+name, append(flags, "--sender", name, "--secret", secret, "--signed-url", signedURL)...)
			if !strings.Contains(out, "one first answer, and ") || effects() != int64(n+1) {
				t.Errorf("%s %q: got %d effects, want %d\n%s", name, flags, effects(), n+1, out)
			}
		}
		out := deliverTo(t, 0, server.URL+"/"+name, "--id", "evt_2", "--sender", name, "--secret", secret, "--signed-url", signedURL)
		if !strings.Contains(out, "took effect earlier") || effects() != 3 {
			t.Errorf("%s: got %d effects, want 3\n%s", name, effects(), out)
		}
	}
}

// The exit status distinguishes an endpoint that reprocesses events from one that rejects them. The secret is never
// printed, even if the endpoint echoes it.
func TestDeliverDetectsFaultyEndpoints(t *testing.T) {
	t.Setenv(secretEnv, secret)
	for name, c := range map[string]struct {
		respond func(w http.ResponseWriter, r *http.Request, n int64)
		status  int
		want    string
	}{
		"each delivery takes effect": {func(w http.ResponseWriter, _ *http.Request, n int64) { fmt.Fprint(w, "order ", n) }, 2, "20 answers do not say"},
		"replays differ": {func(w http.ResponseWriter, _ *http.Request, n int64) {
			w.Header().Set("Idempotent-Replayed", "true")
			fmt.Fprint(w, n%2)
		}, 2, "2 different answers"},
		"refuses": {func(w http.ResponseWriter, r *http.Request, _ int64) {
			http.Error(w, "wrong token: "+r.Header.Get("Authorization"), http.StatusUnauthorized)
		}, 1, "wrong token: Bearer (the secret)"},
		"redirects": {func(w http.ResponseWriter, r *http.Request, _ int64) {
			if r.URL.Path == "/another" {
				t.Error("a redirect was followed")
			}
			http.Redirect(w, r, "/another", http.StatusTemporaryRedirect)
		}, 1, "refused  307"},
		"never ends": {func(w http.ResponseWriter, _ *http.Request, _ int64) {
			w.Header().Set("Retry-After", "1")
			w.WriteHeader(http.StatusServiceUnavailable)
		}, 1, "in flight all the time"},
		"hangs up": {func(http.ResponseWriter, *http.Request, int64) { panic(http.ErrAbortHandler) }, 1, "10 deliveries failed"},
	} {
		var requests atomic.Int64
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { c.respond(w, r, requests.Add(1)) }))
		if out := deliverTo(t, c.status, server.URL, "--sender", "api"); !strings.Contains(out, c.want) {
			t.Errorf("%s: want %q in\n%s", name, c.want, out)
		}
		if out := deliverTo(t, c.status, server.URL, "--sender", "api", "--json"); !strings.Contains(out, `"ok": false`) {
			t.Errorf("%s: got %s, want ok to be false", name, out)
		}
		server.Close()
	}
}

// Invalid input is rejected before any request is sent.
func TestDeliverRejectsBadInput(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("got a request, want none") }))
	defer server.Close()
	signed := []string{"--sender", "stripe", "--secret", secret}
	for _, c := range []struct {
		url   string
		flags []string
		want  string
	}{
		{strings.TrimPrefix(server.URL, "http://"), signed, "want a whole address"},
		{server.URL, nil, `"sender" not set`},
		{server.URL, []string{"--sender", "nobody", "--secret", secret}, "--sender"},
		{server.URL, []string{"--sender", "stripe"}, "which secret"},
		{server.URL, []string{"--sender", "stripe", "--secret", secret + "\n"}, "white space"},
		{server.URL, []string{"--sender", "standard", "--secret", "whsec_?"}, "not in base64"},
		{server.URL, append(signed, "--times", "0"), "--times"},
		{server.URL, append(signed, "--times", "1001"), "--times"},
		{server.URL, append(signed, "--id", `a"b`), "--id"},
		{server.URL, append(signed, "--header", "X-Event"), "--header"},
		{server.URL, append(signed, "--body", "missing.json"), "--body"},
	} {
		if out := deliverTo(t, 1, c.url, c.flags...); !strings.Contains(out, c.want) {
			t.Errorf("%q: want %q in\n%s", c.flags, c.want, out)
		}
	}
	for payload, want := range map[string]string{"": "no JSON", "amount=42": "no JSON", "null": "no JSON object", "[1]": "no JSON object"} {
		command := newDeliver()
		command.SetArgs(append(signed, server.URL, "--body", "-"))
		command.SetIn(strings.NewReader(payload))
		command.SetOut(io.Discard)
		command.SetErr(io.Discard)
		if err := command.ExecuteContext(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", payload, err, want)
		}
	}
}
