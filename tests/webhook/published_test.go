package webhook_test

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gorm-idempotency/idempotency/webhook"
)

// Each signature that a provider has published is valid at its timestamp, and invalid for a different body.
func TestPublishedSignatures(t *testing.T) {
	t.Parallel()
	const twilio = "https://mycompany.com/myapp.php"
	twilioForm := url.Values{
		"CallSid": {"CA1234567890ABCDE"}, "Caller": {"+14158675309"}, "Digits": {"1234"}, "From": {"+14158675309"}, "To": {"+18005551212"},
	}.Encode()
	for _, c := range []struct {
		source string // Where the values were published.
		sender webhook.Sender
		at     int64
		query  string
		body   string
		header map[string]string
		id     string
	}{
		{
			source: "docs.github.com/en/webhooks/using-webhooks/validating-webhook-deliveries",
			sender: webhook.GitHub("It's a Secret to Everybody"),
			body:   "Hello, World!",
			header: map[string]string{"X-Hub-Signature-256": "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"},
		},
		{
			source: "docs.slack.dev/authentication/verifying-requests-from-slack",
			sender: webhook.Slack("8f742231b10e8888abcd99yyyzzz85a5"),
			at:     1531420618,
			body: "token=xyzz0WbapA4vBCDEFasx0q6G&team_id=T1DC2JH3J&team_domain=testteamnow&channel_id=G8PSS9T3V&channel_name=foobar&" +
				"user_id=U2CERLKJA&user_name=roadrunner&command=%2Fwebhook-collect&text=&response_url=https%3A%2F%2Fhooks.slack.com%2Fcommands%2F" +
				"T1DC2JH3J%2F397700885554%2F96rGlfmibIGlgcZRskXaIFfN&trigger_id=398738663015.47445629121.803a0bc887a14d10d2c447fce8b6703c",
			header: map[string]string{
				"X-Slack-Request-Timestamp": "1531420618",
				"X-Slack-Signature":         "v0=a2114d57b48eac39b9ad189dd8316235a7b4a8d21a10bd27519666489c69b503",
			},
		},
		{
			source: "PaddleHQ/paddle-go-sdk, webhook_verifier_test.go",
			sender: webhook.Paddle("pdl_ntfset_01hsdn8d43dt7mezr1ef2jtbaw_hKkRiCGyyRhbFwIUuqiTBgI7gnWoV0Gr"),
			at:     1710929255,
			body: `{"data":{"id":"pri_01hsdn96k2hxjzsq5yerecdj9j","name":null,"status":"active","quantity":{"maximum":999999,"minimum":1},` +
				`"tax_mode":"account_setting","product_id":"pro_01hsdn8qp7yydry3x1yeg6a9rv","unit_price":{"amount":"1000","currency_code":"USD"},` +
				`"custom_data":null,"description":"testing","import_meta":null,"trial_period":null,"billing_cycle":{"interval":"month","frequency":1},` +
				`"unit_price_overrides":[]},"event_id":"evt_01hsdn97563968dy0szkmgjwh3","event_type":"price.created",` +
				`"occurred_at":"2024-03-20T10:07:35.590857Z","notification_id":"ntf_01hsdn977e920kbgzt6r6c9rqc"}`,
			header: map[string]string{"Paddle-Signature": "ts=1710929255;h1=6c05ef8fa83c44d751be6d259ec955ce5638e2c54095bf128e408e2fce1589c8"},
			id:     "evt_01hsdn97563968dy0szkmgjwh3",
		},
		{
			source: "square/square-nodejs-sdk, tests/integration/webhooks.test.ts",
			sender: webhook.Square("https://webhook.site/679a4f3a-dcfa-49ee-bac5-9d0edad886b9", "Ibxx_5AKakO-3qeNVR61Dw"),
			body: `{"merchant_id":"MLEFBHHSJGVHD","type":"webhooks.test_notification","event_id":"ac3ac95b-f97d-458c-a6e6-18981597e05f",` +
				`"created_at":"2022-07-13T20:30:59.037339943Z","data":{"type":"webhooks","id":"bc368e64-01aa-407e-b46e-3231809b1129"}}`,
			header: map[string]string{"X-Square-Hmacsha256-Signature": "GF4YkrJgGBDZ9NIYbNXBnMzqb2HoL4RW/S6vkZ9/2N4="},
			id:     "ac3ac95b-f97d-458c-a6e6-18981597e05f",
		},
		{
			source: "standard-webhooks/standard-webhooks, libraries/go/webhook_test.go",
			sender: webhook.StandardWebhooks("standard", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"),
			at:     1614265330,
			body:   `{"test": 2432232314}`,
			header: map[string]string{
				"Svix-Id": "msg_p5jXN8AQM9LWM0D4loKWxJek", "Svix-Timestamp": "1614265330",
				"Svix-Signature": "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=",
			},
			id: "msg_p5jXN8AQM9LWM0D4loKWxJek",
		},
		{
			source: "twilio/twilio-node, spec/validation.spec.js, a form",
			sender: webhook.Twilio(twilio, "12345"),
			query:  "foo=1&bar=2",
			body:   twilioForm,
			header: map[string]string{"X-Twilio-Signature": "RSOYDt4T1cUTdK1PDd93/VVr8B8="},
		},
		{
			source: "the same, signed with the port that the URL lacks",
			sender: webhook.Twilio(twilio, "12345"),
			query:  "foo=1&bar=2",
			body:   twilioForm,
			header: map[string]string{"X-Twilio-Signature": "kvajT1Ptam85bY51eRf/AJRuM3w="},
		},
		{
			source: "the same, signed without the port that the URL has",
			sender: webhook.Twilio("https://mycompany.com:1234/myapp.php", "12345"),
			query:  "foo=1&bar=2",
			body:   twilioForm,
			header: map[string]string{"X-Twilio-Signature": "RSOYDt4T1cUTdK1PDd93/VVr8B8="},
		},
		{
			source: "the same, with credentials in the URL",
			sender: webhook.Twilio("https://user:pass@mycompany.com/myapp.php", "12345"),
			query:  "foo=1&bar=2",
			body:   twilioForm,
			header: map[string]string{"X-Twilio-Signature": "CukzLTc1tT5dXEDIHm/tKBanW10="},
		},
		{
			source: "the same, with repeated fields",
			sender: webhook.Twilio(twilio, "12345"),
			query:  "foo=1&bar=2",
			body:   "Sid=CA123&SidAccount=AC123&Digits=5678&Digits=1234&Digits=1234",
			header: map[string]string{"X-Twilio-Signature": "IK+Dwps556ElfBT0I3Rgjkr1wJU="},
		},
		{
			source: "the same, JSON",
			sender: webhook.Twilio(twilio, "12345"),
			query:  "foo=1&bar=2&bodySHA256=0a1ff7634d9ab3b95db5c9a2dfe9416e41502b283a80c7cf19632632f96e6620",
			body:   `{"property": "value", "boolean": true}`,
			header: map[string]string{"X-Twilio-Signature": "a9nBmqA0ju/hNViExpshrM61xv4="},
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			if c.at != 0 {
				time.Sleep(time.Until(time.Unix(c.at, 0)))
			}
			verify := func(body string) error {
				r := httptest.NewRequest(http.MethodPost, "/?"+c.query, strings.NewReader(body))
				for name, value := range c.header {
					r.Header.Set(name, value)
				}
				id, _ := c.sender.ID(r.Header, []byte(body)) // Some examples have no ID.
				if id != c.id {
					t.Errorf("%s: got ID %q, want %q", c.source, id, c.id)
				}
				if c.sender.VerifyRequest != nil {
					return c.sender.VerifyRequest(r, []byte(body))
				}
				return c.sender.Verify(r.Header, []byte(body))
			}
			if err := verify(c.body); err != nil {
				t.Errorf("%s: %v", c.source, err)
			}
			if verify(c.body+" ") == nil {
				t.Errorf("%s: got no error for a different body, want one", c.source)
			}
		})
	}
}
