package webhook

import (
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"net/http"
	"time"
)

// What each sender does is in its own documents. docs/senders.md compares them, and says what to mind.

const day = 24 * time.Hour

// Stripe verifies the header Stripe-Signature, no older than five minutes. It takes the id from the body. The secrets
// are those of the endpoint, one or, while one replaces another, several.
//
// Two endpoints of different API versions get each event, with one id and two bodies: give each a Source of its own,
// and let the handler that is not in charge return [Skip].
func Stripe(secrets ...string) Sender {
	requireSecrets("Stripe", secrets)
	id := FieldID("id")
	return Sender{
		Source:     "stripe",
		ID:         id,
		providerID: id,
		Verify: func(header http.Header, body []byte) error {
			timestamp, parts := parseSignatureHeader(header.Get("Stripe-Signature"), ",", "t=")
			return verifyTimestamped(timestamp, timestamp+".", body, "v1=", parts, secrets)
		},
		Ignore:        []string{"/pending_webhooks"},
		RetryHorizon:  3 * day,
		ResendHorizon: 30 * day,
	}
}

// GitHub verifies the header X-Hub-Signature-256, which covers the body alone. The id is in the headers
// X-GitHub-Delivery, which all webhooks share that an event has, and X-GitHub-Hook-ID. They are not signed: who has got
// hold of a signed body can send it again under another id, and it takes effect again. Serve the endpoint over TLS, and
// where that matters let a unique constraint of your own table guard the effect. At GitHub, choose the content type
// application/json.
//
// GitHub never delivers again by itself. [Handler] mends what the database has caused, while GitHub waits. What your
// handler refuses has to be delivered again by hand, or by GitHub's API, within three days.
//
// A ping, which GitHub sends for each new webhook, is answered and is no event.
func GitHub(secrets ...string) Sender {
	requireSecrets("GitHub", secrets)
	id := HeaderID("X-GitHub-Delivery")
	return Sender{
		Source:     "github",
		ID:         withReceiverID(id, HeaderID("X-GitHub-Hook-ID")),
		EarlierID:  id,
		providerID: id,
		Verify:     HMAC("X-Hub-Signature-256", "sha256=", hex.EncodeToString, secrets...),
		Reply: func(header http.Header, _ []byte) *Reply {
			if header.Get("X-GitHub-Event") == "ping" { //nolint:canonicalheader // as GitHub writes it
				return &Reply{}
			}
			return nil
		},
		ResendHorizon: 3 * day,
		MaxBody:       25 << 20,
	}
}

// Slack verifies the header X-Slack-Signature, no older than five minutes, for the Events API. The id is that of the
// event and of the app, both from the body: a message that names two apps is one event.
//
// The url_verification by which Slack makes sure of an endpoint is answered, and is no event. Nor is app_rate_limited,
// which leaves a warning in the log.
func Slack(secrets ...string) Sender {
	requireSecrets("Slack", secrets)
	id := FieldID("event_id")
	return Sender{
		Source:     "slack",
		ID:         withReceiverID(id, FieldID("api_app_id")),
		EarlierID:  id,
		providerID: id,
		Verify: func(header http.Header, body []byte) error {
			timestamp := header.Get("X-Slack-Request-Timestamp")
			return verifyTimestamped(timestamp, "v0:"+timestamp+":", body, "v0=", []string{header.Get("X-Slack-Signature")}, secrets)
		},
		Reply: func(_ http.Header, body []byte) *Reply {
			var sent struct {
				Type      string `json:"type"`
				Challenge string `json:"challenge"`
			}
			_ = json.Unmarshal(body, &sent)
			switch sent.Type {
			case "url_verification":
				return &Reply{Body: []byte(sent.Challenge)}
			case "app_rate_limited":
				return &Reply{Warning: "Slack holds events back (app_rate_limited): there are too many, or too few were answered 2xx"}
			}
			return nil
		},
		RetryHorizon:  10 * time.Minute,
		ResendHorizon: 25 * time.Hour, // by Delayed Events
	}
}

// Paddle verifies the header Paddle-Signature, no older than five minutes. It takes the id from the body.
func Paddle(secrets ...string) Sender {
	requireSecrets("Paddle", secrets)
	id := FieldID("event_id")
	return Sender{
		Source:     "paddle",
		ID:         id,
		providerID: id,
		Verify: func(header http.Header, body []byte) error {
			timestamp, parts := parseSignatureHeader(header.Get("Paddle-Signature"), ";", "ts=")
			return verifyTimestamped(timestamp, timestamp+":", body, "h1=", parts, secrets)
		},
		Ignore:        []string{"/notification_id"},
		RetryHorizon:  3 * day,
		ResendHorizon: 90 * day,
	}
}

// Square verifies the header X-Square-HmacSha256-Signature, which covers the address too: the notification URL, as it
// is written at Square. It takes the id from the body. A test notification is answered, and is no event.
func Square(address string, secrets ...string) Sender {
	requireSecrets("Square", secrets)
	requireURL("Square", address)
	id := FieldID("event_id")
	return Sender{
		Source:     "square",
		ID:         id,
		providerID: id,
		Verify:     urlHMAC(address, "X-Square-HmacSha256-Signature", "", base64.StdEncoding.EncodeToString, secrets),
		Reply: func(header http.Header, body []byte) *Reply {
			if kind, _ := FieldID("type")(header, body); kind == "webhooks.test_notification" {
				return &Reply{}
			}
			return nil
		},
		RetryHorizon: day,
	}
}
