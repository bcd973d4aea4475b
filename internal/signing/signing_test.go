package signing_test

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/signing"
)

// The expected signatures come from the providers' SDKs and documentation.
func TestPublishedSignatures(t *testing.T) {
	t.Parallel()
	const form = "Digits=1234&CallSid=CA1234567890ABCDE&To=%2B18005551212&Caller=%2B14158675309&From=%2B14158675309"
	for _, c := range []struct {
		sender, secret, url, body string
		at                        int64
		header, signature         string
	}{
		{"github", "It's a Secret to Everybody", "/", "Hello, World!", 0,
			"X-Hub-Signature-256", "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17"},
		{"standard", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "/", `{"test": 2432232314}`, 1614265330,
			"Webhook-Signature", "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="},
		{"svix", "v1,whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "/", `{"test": 2432232314}`, 1614265330,
			"Svix-Signature", "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="},
		{"gitlab", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "/", `{"test": 2432232314}`, 1614265330,
			"Webhook-Signature", "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="},
		{"paddle", "pdl_ntfset_01hsdn8d43dt7mezr1ef2jtbaw_hKkRiCGyyRhbFwIUuqiTBgI7gnWoV0Gr", "/",
			`{"data":{"id":"pri_01hsdn96k2hxjzsq5yerecdj9j","name":null,"status":"active","quantity":{"maximum":999999,"minimum":1},` +
				`"tax_mode":"account_setting","product_id":"pro_01hsdn8qp7yydry3x1yeg6a9rv","unit_price":{"amount":"1000",` +
				`"currency_code":"USD"},"custom_data":null,"description":"testing","import_meta":null,"trial_period":null,` +
				`"billing_cycle":{"interval":"month","frequency":1},"unit_price_overrides":[]},"event_id":"evt_01hsdn97563968dy0szkmgjwh3",` +
				`"event_type":"price.created","occurred_at":"2024-03-20T10:07:35.590857Z","notification_id":"ntf_01hsdn977e920kbgzt6r6c9rqc"}`,
			1710929255, "Paddle-Signature", "ts=1710929255;h1=6c05ef8fa83c44d751be6d259ec955ce5638e2c54095bf128e408e2fce1589c8"},
		{"square", "signature-key", "https://webhook.site/webhooks", `{"data":{"type":"webhooks","id":"fake_id"}}`, 0,
			"X-Square-Hmacsha256-Signature", "W3FlCNk5IA3ZQ2LHTWoajvzfaDu/OwY2tNHIHC3IUOA="},
		{"twilio", "12345", "https://mycompany.com/myapp.php?foo=1&bar=2", form, 0, "X-Twilio-Signature", "RSOYDt4T1cUTdK1PDd93/VVr8B8="},
	} {
		r := httptest.NewRequest(http.MethodPost, c.url, nil)
		r.Header.Set("Webhook-Id", "msg_p5jXN8AQM9LWM0D4loKWxJek")
		r.Header.Set("Svix-Id", "msg_p5jXN8AQM9LWM0D4loKWxJek")
		err := signing.Sign(r, c.sender, c.secret, []byte(c.body), time.Unix(c.at, 0))
		if got := r.Header.Get(c.header); err != nil || got != c.signature {
			t.Errorf("%s: got %q, %v; want %q", c.sender, got, err, c.signature)
		}
	}
}
