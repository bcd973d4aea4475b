package inbox_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const notStored = "not-stored-see-webhook.Sender.Keep"

// requireNotStored checks that neither the inbox nor the log has a text.
func (a *app) requireNotStored(text string) {
	a.t.Helper()
	var headers [][]byte
	requireNoError(a.t, a.db.Table("idempotency_keys_inbox").Pluck("header", &headers).Error)
	if stored := fmt.Sprintf("%s", headers); strings.Contains(stored, text) {
		a.t.Errorf("the inbox has %q: %s", text, stored)
	}
	a.requireLogged(text, 0)
}

func TestUnnamedHeaderIsNeitherStoredNorAbsent(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		var got list[string]
		endpoint := a.Webhook(webhook.GitHub(secret), func(_ *gorm.DB, event webhook.Event) error {
			for _, name := range []string{"X-GitHub-Event", "Content-Type", "X-Key", "X-Github-Token", "X-Verification-Status", "X-Absent"} {
				got.add(event.Header.Get(name))
			}
			return nil
		})
		r := gitHubRequest(t, "1", "{}")
		r.Header.Set("Content-Type", "application/json")
		r.Header.Set("X-Key", "hunter2")
		r.Header.Set("X-Github-Token", "hunter2")
		r.Header.Set("X-Verification-Status", "approved")
		deliver(t, endpoint, r)
		a.requireNotStored("hunter2")
		a.runOnce()
		requireList(t, "headers", &got, "push", "application/json", notStored, notStored, notStored, "")
	})
}

func TestPresetRefusesAURLWithUnnamedValues(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		endpoint := a.Webhook(webhook.GitHub(secret), storeEvent)
		mux := http.NewServeMux()
		mux.Handle("POST /hooks/{$}", endpoint)
		mux.Handle("POST /hooks/{id}", endpoint)
		targets := []string{"/hooks/?code=hunter2", "/hooks/?hunter2", "/hooks/hunter2"}
		for _, target := range targets {
			requireStatus(t, serve(mux, signed(t, "github", target, "{}", "X-GitHub-Delivery", "1")), http.StatusInternalServerError)
		}
		a.requireEmpty()
		a.requireLogged("Sender.Keep is nil", len(targets))
		a.requireNotStored("hunter2")
		deliver(t, mux, signed(t, "github", "/hooks/", "{}", "X-GitHub-Delivery", "1"))
	})
}

func TestCustomSenderMustNameWhatItKeeps(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		sender := webhook.Sender{Source: "bank", ID: webhook.FieldID("id"), Verify: webhook.GitHub(secret).Verify}
		requirePanic(t, "inbox", func() { a.Webhook(sender, storeEvent) })
		requirePanic(t, "Accept", func() { webhook.Accept(a.db, sender, new(jsonQueue).store) })
	})
}

func TestNoLogLineHasThePath(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		a := newApp(t, setup{})
		sender := webhook.GitHub(secret)
		endpoints := []http.Handler{
			a.Webhook(sender, rejectEvent),
			webhook.Handler(a.db, sender, rejectEvent),
			webhook.EventID(a.db, sender)(http.NotFoundHandler()),
		}
		for _, endpoint := range endpoints {
			mux := http.NewServeMux()
			mux.Handle("/literal/hunter2", endpoint)
			mux.Handle("/hooks/{secret}", endpoint)
			for _, target := range []string{"/literal/hunter2", "/hooks/hunter2"} {
				serve(mux, signed(t, "stripe", target, "{}"))
				serve(mux, signed(t, "github", target, "{}", "X-GitHub-Delivery", "1"))
			}
		}
		a.runOnce()
		a.requireLogged("returned 401", 2*len(endpoints))
		a.requireLogged("hunter2", 0)
	})
}
