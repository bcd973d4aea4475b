// Package sendersdk_test tests package webhook against third-party SDKs. For webhook providers, the package and the
// provider's SDK must both accept or both reject a request.
//
// It may import the library's public packages and those SDKs.
package sendersdk_test

import (
	"crypto/hmac"
	"crypto/sha1"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	paddle "github.com/PaddleHQ/paddle-go-sdk/v4"
	"github.com/google/go-github/v93/github"
	"github.com/slack-go/slack"
	stripe "github.com/stripe/stripe-go/v85/webhook"
	twilio "github.com/twilio/twilio-go/client"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/gormtest"
	"github.com/gorm-idempotency/idempotency/webhook"
)

const (
	event       = `{"id": "1", "event_id": "1"}`
	endpointURL = "https://example.com/"
)

// senders lists each provider's signature header, and the SDK function that verifies it. Only stripe-go can also sign.
var senders = map[string]struct {
	ours   func(secrets ...string) webhook.Sender
	header string
	sign   func(header http.Header, at time.Time, secret string) string
	theirs func(r *http.Request, body []byte, secret string) error
}{
	"stripe": {
		ours:   webhook.Stripe,
		header: "Stripe-Signature",
		sign: func(_ http.Header, at time.Time, secret string) string {
			return stripe.GenerateTestSignedPayload(&stripe.UnsignedPayload{Payload: []byte(event), Secret: secret, Timestamp: at}).Header
		},
		theirs: func(r *http.Request, body []byte, secret string) error {
			return stripe.ValidatePayload(body, r.Header.Get("Stripe-Signature"), secret)
		},
	},
	"github": {
		ours:   webhook.GitHub,
		header: github.SHA256SignatureHeader,
		sign: func(_ http.Header, _ time.Time, secret string) string {
			return "sha256=" + hmacSHA256(secret, event)
		},
		theirs: func(r *http.Request, _ []byte, secret string) error {
			_, err := github.ValidatePayload(r, []byte(secret))
			return err
		},
	},
	"slack": {
		ours:   webhook.Slack,
		header: "X-Slack-Signature",
		sign: func(header http.Header, at time.Time, secret string) string {
			header.Set("X-Slack-Request-Timestamp", fmt.Sprint(at.Unix()))
			return "v0=" + hmacSHA256(secret, fmt.Sprintf("v0:%d:%s", at.Unix(), event))
		},
		theirs: func(r *http.Request, body []byte, secret string) error {
			verifier, err := slack.NewSecretsVerifier(r.Header, secret)
			if err != nil {
				return err
			}
			_, _ = verifier.Write(body)
			return verifier.Ensure()
		},
	},
	"paddle": {
		ours:   webhook.Paddle,
		header: "Paddle-Signature",
		sign: func(_ http.Header, at time.Time, secret string) string {
			return fmt.Sprintf("ts=%d;h1=%s", at.Unix(), hmacSHA256(secret, fmt.Sprintf("%d:%s", at.Unix(), event)))
		},
		theirs: func(r *http.Request, _ []byte, secret string) error {
			return verificationError(paddle.NewWebhookVerifier(secret, paddle.VerifierWithTimestampTolerance(5*time.Minute)).Verify(r))
		},
	},
	"twilio": {
		ours:   func(secrets ...string) webhook.Sender { return webhook.Twilio(endpointURL, secrets...) },
		header: "X-Twilio-Signature",
		sign: func(_ http.Header, _ time.Time, secret string) string {
			hash := hmac.New(sha1.New, []byte(secret))
			_, _ = io.WriteString(hash, endpointURL+event) // The body is a form with one empty field.
			return base64.StdEncoding.EncodeToString(hash.Sum(nil))
		},
		theirs: func(r *http.Request, body []byte, secret string) error {
			validator := twilio.NewRequestValidator(secret)
			return verificationError(validator.ValidateBody(endpointURL, body, r.Header.Get("X-Twilio-Signature")), nil)
		},
	},
}

func verificationError(valid bool, err error) error {
	if err == nil && !valid {
		return errors.New("invalid signature")
	}
	return err
}

func hmacSHA256(secret, text string) string {
	hash := hmac.New(sha256.New, []byte(secret))
	_, _ = io.WriteString(hash, text)
	return hex.EncodeToString(hash.Sum(nil))
}

// knownDifferences explains the cases in which the results differ. No provider sends such a header.
var knownDifferences = map[string]string{
	"stripe, from the future":   "stripe-go rejects only old timestamps. Accepting a future one would keep the request valid for too long",
	"stripe, comma at the end":  "stripe-go rejects a header with a part that it cannot parse, whereas webhook ignores that part",
	"stripe, upper-case digits": "the SDKs compare decoded bytes, whereas webhook compares text",
	"github, upper-case digits": "as above",
	"slack, upper-case digits":  "as above",
}

func TestSDKsAgree(t *testing.T) {
	t.Parallel()
	db := gormtest.Open(t)
	for name, s := range senders {
		secrets := []string{"old", "new"}
		endpoint := webhook.Handler(db, s.ours(secrets...), func(*gorm.DB, webhook.Event) error { return nil })
		compare := func(header http.Header, body string) (ours, theirs bool) {
			request := func() *http.Request {
				r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
				r.Header = header
				return r
			}
			w := httptest.NewRecorder()
			endpoint.ServeHTTP(w, request())
			return w.Code != http.StatusUnauthorized, slices.ContainsFunc(secrets, func(secret string) bool {
				return s.theirs(request(), []byte(body), secret) == nil
			})
		}
		signed := func(age time.Duration, secret string) http.Header {
			header := http.Header{"Content-Type": {"application/json"}, "X-Github-Delivery": {"1"}}
			header.Set(s.header, s.sign(header, time.Now().Add(-age), secret))
			return header
		}
		for _, c := range []struct {
			name   string
			age    time.Duration
			secret string
			body   string
			change func(signature string) []string
		}{
			{name: "unmodified", age: 0, secret: "new", body: event, change: nil},
			{name: "the previous secret", age: 0, secret: "old", body: event, change: nil},
			{name: "an unknown secret", age: 0, secret: "unknown", body: event, change: nil},
			{name: "changed body", age: 0, secret: "new", body: event + " ", change: nil},
			{name: "almost expired", age: 4 * time.Minute, secret: "new", body: event, change: nil},
			{name: "expired", age: 6 * time.Minute, secret: "new", body: event, change: nil},
			{name: "from the future", age: -6 * time.Minute, secret: "new", body: event, change: nil},
			{name: "no header", age: 0, secret: "new", body: event, change: func(string) []string { return nil }},
			{
				name:   "digits only",
				age:    0,
				secret: "new",
				body:   event,
				change: func(s string) []string { return []string{s[strings.LastIndex(s, "=")+1:]} },
			},
			{name: "two headers", age: 0, secret: "new", body: event, change: func(s string) []string { return []string{"v1=00", s} }},
			{
				name:   "two signatures",
				age:    0,
				secret: "new",
				body:   event,
				change: func(s string) []string { return []string{strings.Replace(s, "v1=", "v1=00,v1=", 1)} },
			},
			{
				name:   "long",
				age:    0,
				secret: "new",
				body:   event,
				change: func(s string) []string { return []string{s + strings.Repeat(",v1=00", 2000)} },
			},
			{name: "comma at the end", age: 0, secret: "new", body: event, change: func(s string) []string { return []string{s + ","} }},
			{
				name:   "upper-case digits",
				age:    0,
				secret: "new",
				body:   event,
				change: func(s string) []string { return []string{s[:16] + strings.ToUpper(s[16:])} },
			},
		} {
			header := signed(c.age, c.secret)
			if c.change != nil {
				header[http.CanonicalHeaderKey(s.header)] = c.change(header.Get(s.header))
			}
			ours, theirs := compare(header, c.body)
			_, wantDifferent := knownDifferences[name+", "+c.name]
			rejectsValid := c.name == "unmodified" && !ours
			if (ours != theirs) != wantDifferent || rejectsValid {
				t.Errorf("%s, %s: accepted by webhook: %t, by the SDK: %t", name, c.name, ours, theirs)
			}
		}
		for range 20_000 { // However malformed a header is, webhook must reject whatever the SDK rejects.
			header := signed(0, "new")
			for range 1 + rand.IntN(2) {
				changed := []string{s.header, "X-Slack-Request-Timestamp"}[rand.IntN(2)]
				text := header.Get(changed)
				from := rand.IntN(len(text) + 1)
				to := min(len(text), from+rand.IntN(2))
				header.Set(changed, text[:from]+[]string{"", " ", "0", "a", "=", "+", "v", "t"}[rand.IntN(8)]+text[to:])
			}
			if ours, theirs := compare(header, event); ours && !theirs {
				t.Errorf("%s: accepted by webhook, but rejected by the SDK: %q", name, header)
			}
		}
	}
}
