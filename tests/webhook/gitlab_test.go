package webhook_test

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	gitLabPush   = `{"user_email":"ann@example.com"}`
	gitLabResend = `{"user_email":"[REDACTED]"}`
)

func TestGitLabResendsAreReplayed(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, respond := range map[string]func(*gorm.DB, webhook.Event) error{
			"none": func(*gorm.DB, webhook.Event) error { return nil },
			"json": func(tx *gorm.DB, _ webhook.Event) error { return idempotency.Respond(tx, http.StatusCreated, "ok") },
			"raw": func(tx *gorm.DB, _ webhook.Event) error {
				return idempotency.RespondRaw(tx, http.StatusAccepted, http.Header{"Job": {"1"}}, []byte("ok"))
			},
		} {
			handler := webhook.Handler(db, webhook.GitLab(secret), respond)
			comparing := webhook.Handler(db, webhook.GitLab(secret), respond, idempotency.WithDigest(idempotency.SHA256()))
			for id, c := range map[string]struct {
				first http.Handler
				body  string
			}{
				name + " original first": {first: handler, body: gitLabPush},
				name + " resend first":   {first: handler, body: gitLabResend},
				name + " stored SHA-256": {first: comparing, body: gitLabPush},
			} {
				first := deliver(c.first, "gitlab", id, c.body)
				first.Header().Set("Idempotent-Replayed", "true")
				want := fmt.Sprint(first.Code, first.Header(), first.Body)
				for _, body := range []string{gitLabPush, gitLabResend} {
					w := deliver(handler, "gitlab", id, body)
					got := fmt.Sprint(w.Code, w.Header(), w.Body)
					if got != want {
						t.Errorf("%s, %s: got %s, want %s", id, body, got, want)
					}
				}
			}
		}
	})
}

func TestGitLabWithoutAnIDHeader(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db, logs := logged(open(t))
		sender := webhook.GitLab("token")
		post := func(body string) int {
			handler := webhook.Handler(db, sender, func(*gorm.DB, webhook.Event) error { return nil })
			return send(handler, http.MethodPost, "/", body, "X-Gitlab-Token", "token").Code
		}
		status := post(gitLabPush)
		if status != http.StatusBadRequest || !strings.Contains(logs.String(), "version 17.4") {
			t.Errorf("got status %d and log %q, want 400 and a mention of version 17.4", status, logs)
		}
		sender.ID = customID
		got := fmt.Sprint(post(gitLabPush), post(gitLabResend))
		if got != "200 422" {
			t.Errorf("two payloads with one custom ID: got statuses %s, want 200 422", got)
		}
	})
}
