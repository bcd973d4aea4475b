package mocks

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/internal/signing"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func beforeReturns(err error) idempotency.Option {
	return idempotency.WithBefore(func(context.Context, string) error { return err })
}

func TestWithBefore(t *testing.T) {
	t.Parallel()
	passes(t, "first delivery and duplicates", func(m *mockTest) {
		claim := m.claim().WithBefore()
		m.expectRead()
		won := claim.Won()
		m.expectWrite()
		won.Commits()
		claim.Replayed(200, nil)
		claim.Mismatch()
		claim.InFlight()

		m.requireNoError(m.deliver(write, idempotency.WithBefore(func(ctx context.Context, _ string) error {
			return read(m.db.WithContext(ctx))
		})))
		m.requireNoError(m.deliver(write, beforeReturns(errMocked)))
		m.requireError(m.deliver(write, beforeReturns(errMocked)), idempotency.ErrDigestMismatch)
		m.requireError(m.deliver(write, beforeReturns(nil)), idempotency.ErrInFlight)
	})
	passes(t, "only a duplicate", func(m *mockTest) {
		m.claim().WithBefore().Replayed(201, 7)
		result, err := idempotency.Do(m.db, "shop", "e", []byte("tea"), write, beforeReturns(errMocked))
		m.requireNoError(err)
		if !result.Replayed || result.Status != 201 || string(result.Body) != "7" {
			m.Fatalf("got %+v, want a replay of 201 and 7", result)
		}
	})
	passes(t, "the function fails", func(m *mockTest) {
		m.claim().WithBefore()
		m.requireError(m.deliver(write, beforeReturns(errMocked)), errMocked)
	})
	fails(t, "wrong key", `want the lookup of "other"`, func(m *mockTest) {
		m.expect.Claim("shop", "other").WithBefore().Replayed(200, nil)
		_ = m.deliver(write, beforeReturns(nil))
	})
	fails(t, "not expected", ".WithBefore()", func(m *mockTest) {
		m.claim().Won().Commits()
		_ = m.deliver(write, beforeReturns(nil))
	})
}

const (
	secret  = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
	address = "https://shop.example/hook"
)

// preset is a provider, and a request with all of the IDs that it sends.
type preset struct {
	sender       webhook.Sender
	header       map[string]string
	body         string
	id           string
	hasEarlierID bool
}

var presets = []preset{
	{sender: webhook.Stripe(secret), body: `{"id":"e"}`, id: "e"},
	{sender: webhook.Paddle(secret), body: `{"event_id":"e","notification_id":"n"}`, id: "e"},
	{sender: webhook.Square(address, secret), body: `{"event_id":"e"}`, id: "e"},
	{sender: webhook.Twilio(address, secret), header: map[string]string{"I-Twilio-Idempotency-Token": "e"}, body: "Body=hi", id: "e"},
	{sender: webhook.GitLab(secret), header: map[string]string{"Webhook-Id": "e", "Idempotency-Key": "e"}, body: "{}", id: "e"},
	{sender: webhook.StandardWebhooks("standard", secret), header: map[string]string{"Webhook-Id": "e"}, body: "{}", id: "e"},
	{sender: webhook.Slack(secret), body: `{"event_id":"e","api_app_id":"A1"}`, id: "e A1", hasEarlierID: true},
	{
		sender:       webhook.GitHub(secret),
		header:       map[string]string{"X-GitHub-Event": "push", "X-GitHub-Delivery": "e", "X-GitHub-Hook-ID": "42"},
		body:         "{}",
		id:           "e 42",
		hasEarlierID: true,
	},
	{
		sender:       webhook.Shopify(secret),
		header:       map[string]string{"X-Shopify-Topic": "orders/paid", "X-Shopify-Webhook-Id": "e", "X-Shopify-Event-Id": "a"},
		body:         "{}",
		id:           "e",
		hasEarlierID: true,
	},
}

func (p preset) request(m *mockTest) *http.Request {
	request := httptest.NewRequest(http.MethodPost, address, strings.NewReader(p.body))
	for name, value := range p.header {
		request.Header.Set(name, value)
	}
	m.requireNoError(signing.Sign(request, p.sender.Source, secret, []byte(p.body), time.Now()))
	return request
}

func (p preset) claim(expect gormtest.Expectations) gormtest.ExpectedClaim {
	claim := expect.Claim(p.sender.Source, p.id)
	if p.hasEarlierID {
		return claim.WithEarlierID()
	}
	return claim
}

func writeEvent(tx *gorm.DB, _ webhook.Event) error { return write(tx) }

func (m *mockTest) requireStatus(want int, request *http.Request, endpoint http.Handler) {
	m.Helper()
	response := httptest.NewRecorder()
	endpoint.ServeHTTP(response, request)
	if response.Code != want {
		m.Fatalf("got status %d, want %d: %q", response.Code, want, m.logs)
	}
}

func TestPresets(t *testing.T) {
	t.Parallel()
	for _, p := range presets {
		passes(t, p.sender.Source+"/Handler", func(m *mockTest) {
			claim := p.claim(m.expect)
			failed := claim.Won()
			m.expectWrite().WillReturnError(errMocked)
			failed.RollsBack()
			won := claim.Won()
			m.expectWrite()
			won.Commits()
			claim.Replayed(200, nil)
			for _, status := range []int{500, 200, 200} {
				m.requireStatus(status, p.request(m), webhook.Handler(m.db, p.sender, writeEvent))
			}
		})
		passes(t, p.sender.Source+"/in a transaction", func(m *mockTest) {
			m.mock.ExpectBegin()
			won := p.claim(m.expect.InTransaction()).Won()
			m.expectWrite()
			won.Commits()
			m.requireStatus(200, p.request(m), webhook.Handler(m.db.Begin(), p.sender, writeEvent))
		})
		passes(t, p.sender.Source+"/EventID with WithBefore", func(m *mockTest) {
			won := p.claim(m.expect).WithBefore().Won()
			m.expectWrite()
			won.RespondsRaw(204, nil, nil).Commits()
			middleware := webhook.EventID(m.db, p.sender, beforeReturns(nil))
			m.requireStatus(204, p.request(m), middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				m.requireNoError(write(m.db.WithContext(r.Context())))
				w.WriteHeader(http.StatusNoContent)
			})))
		})
		passes(t, p.sender.Source+"/inbox", func(m *mockTest) {
			m.expect.Add(p.sender.Source, p.id).Succeeds()
			m.requireStatus(200, p.request(m), m.newInbox().Webhook(p.sender, writeEvent))
		})
		fails(t, p.sender.Source+"/wrong about the earlier ID", "WithEarlierID", func(m *mockTest) {
			wrong := p
			wrong.hasEarlierID = !p.hasEarlierID
			won := wrong.claim(m.expect).Won()
			m.expectWrite()
			won.Commits()
			m.requireStatus(500, p.request(m), webhook.Handler(m.db, p.sender, writeEvent))
		})
	}
}
