package main

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// provider is a webhook preset, with the code that a user would write instead.
type provider struct {
	// sender has the Source by which gormtest chooses the signature.
	sender webhook.Sender
	secret string
	// header returns the headers of an event, without the signature.
	header func(event string) http.Header
	// identify verifies a request by hand, and returns its event's ID.
	identify func(header http.Header, body []byte) (string, error)
}

// standardSecret is signingSecret in the encoding of Standard Webhooks.
var standardSecret = "whsec_" + base64.StdEncoding.EncodeToString([]byte(signingSecret))

var gitHub = provider{
	sender: webhook.GitHub(signingSecret),
	secret: signingSecret,
	header: func(event string) http.Header {
		return jsonHeader("X-GitHub-Event", "issues", "X-GitHub-Delivery", event, "X-GitHub-Hook-ID", "42")
	},
	identify: func(header http.Header, body []byte) (string, error) {
		id := header.Get("X-Github-Delivery") + " " + header.Get("X-Github-Hook-Id")
		return id, checkSignature(header.Get("X-Hub-Signature-256"), "sha256="+hex.EncodeToString(sign("", body)))
	},
}

var shopify = provider{
	sender: webhook.Shopify(signingSecret),
	secret: signingSecret,
	header: func(event string) http.Header {
		return jsonHeader("X-Shopify-Topic", "orders/paid", "X-Shopify-Webhook-Id", event, "X-Shopify-Event-Id", newEvent())
	},
	identify: func(header http.Header, body []byte) (string, error) {
		want := base64.StdEncoding.EncodeToString(sign("", body))
		return header.Get("X-Shopify-Webhook-Id"), checkSignature(header.Get("X-Shopify-Hmac-Sha256"), want)
	},
}

var slack = provider{
	sender: webhook.Slack(signingSecret),
	secret: signingSecret,
	header: func(string) http.Header { return jsonHeader() },
	identify: func(header http.Header, body []byte) (string, error) {
		timestamp := header.Get("X-Slack-Request-Timestamp")
		want := "v0=" + hex.EncodeToString(sign("v0:"+timestamp+":", body))
		if err := errors.Join(checkAge(timestamp), checkSignature(header.Get("X-Slack-Signature"), want)); err != nil {
			return "", err
		}
		var event struct {
			ID  string `json:"event_id"`
			App string `json:"api_app_id"`
		}
		err := json.Unmarshal(body, &event)
		return event.ID + " " + event.App, err
	},
}

var stripe = provider{
	sender: webhook.Stripe(signingSecret),
	secret: signingSecret,
	header: func(string) http.Header { return jsonHeader() },
	identify: func(header http.Header, body []byte) (string, error) {
		timestamp, signature, _ := strings.Cut(strings.TrimPrefix(header.Get("Stripe-Signature"), "t="), ",v1=")
		want := hex.EncodeToString(sign(timestamp+".", body))
		if err := errors.Join(checkAge(timestamp), checkSignature(signature, want)); err != nil {
			return "", err
		}
		var event struct {
			ID string `json:"id"`
		}
		err := json.Unmarshal(body, &event)
		return event.ID, err
	},
}

var standard = provider{
	sender: webhook.StandardWebhooks("standard", standardSecret),
	secret: standardSecret,
	header: func(event string) http.Header { return jsonHeader("Webhook-Id", event) },
	identify: func(header http.Header, body []byte) (string, error) {
		id := header.Get("Webhook-Id")
		timestamp := header.Get("Webhook-Timestamp")
		want := "v1," + base64.StdEncoding.EncodeToString(sign(id+"."+timestamp+".", body))
		return id, errors.Join(checkAge(timestamp), checkSignature(header.Get("Webhook-Signature"), want))
	},
}

func (p provider) handler(t *trial) (sides, error) {
	baseline := p.endpoint(func(_ http.ResponseWriter, r *http.Request, event string, body []byte) error {
		return t.byHand(t.hand.in(r.Context()), event, body)
	})
	library := webhook.Handler(t.db, p.largeSender(), func(tx *gorm.DB, event webhook.Event) error { return t.write(tx, event.ID) })
	return sides{baseline: p.post(t, baseline), library: p.post(t, library)}, nil
}

func (p provider) middleware(t *trial) (sides, error) {
	baseline := p.endpoint(func(w http.ResponseWriter, r *http.Request, event string, body []byte) error {
		if err := t.withResponseByHand(r.Context(), event, body, defaultHandler.response); err != nil {
			return err
		}
		return respond(w)
	})
	library := webhook.EventID(t.db, p.largeSender())(httpHandler(func(w http.ResponseWriter, r *http.Request) error {
		event, err := p.sender.ID(r.Header, nil)
		if err != nil {
			return err
		}
		if err := t.write(t.db.WithContext(r.Context()), event); err != nil {
			return err
		}
		return respond(w)
	}))
	return sides{baseline: p.post(t, baseline), library: p.post(t, library)}, nil
}

func (p provider) largeSender() webhook.Sender {
	p.sender.MaxBody = maxBody
	return p.sender
}

// endpoint returns a hand-written endpoint that passes verified events to process.
func (p provider) endpoint(process func(w http.ResponseWriter, r *http.Request, event string, body []byte) error) http.Handler {
	return httpHandler(func(w http.ResponseWriter, r *http.Request) error {
		body, err := readBody(w, r)
		if err != nil {
			return err
		}
		event, err := p.identify(r.Header, body)
		if err != nil {
			return err
		}
		return process(w, r, event, body)
	})
}

// post returns a side that sends signed requests to endpoint.
func (p provider) post(t *trial, endpoint http.Handler) side {
	return t.post(t.serve(endpoint), func(event string, body []byte) http.Header {
		return gormtest.Fixture{Source: p.sender.Source, Header: p.header(event), Body: body}.Request(p.secret).Header
	})
}

func sign(prefix string, body []byte) []byte {
	mac := hmac.New(sha256.New, []byte(signingSecret))
	mac.Write([]byte(prefix))
	mac.Write(body)
	return mac.Sum(nil)
}

func checkSignature(got, want string) error {
	if !hmac.Equal([]byte(got), []byte(want)) {
		return errors.New("the signature is wrong")
	}
	return nil
}

func checkAge(timestamp string) error {
	seconds, err := strconv.ParseInt(timestamp, 10, 64)
	if err != nil {
		return err
	}
	if time.Since(time.Unix(seconds, 0)).Abs() > 5*time.Minute {
		return errors.New("the signature has expired")
	}
	return nil
}
