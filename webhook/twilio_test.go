package webhook_test

import (
	"crypto/hmac"
	"crypto/sha1"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func getFromTwilio(handler http.Handler, id, signed, target string) *httptest.ResponseRecorder {
	hash := hmac.New(sha1.New, []byte(secret))
	hash.Write([]byte(signed))
	signature := base64.StdEncoding.EncodeToString(hash.Sum(nil))
	return send(handler, http.MethodGet, target, "", "X-Twilio-Signature", signature, "I-Twilio-Idempotency-Token", id)
}

func TestTwilioURLs(t *testing.T) {
	t.Parallel()
	const sms = "https://shop.example/sms"
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, c := range map[string]struct {
			configured, signed, received string
			status, runs                 int
		}{
			"fields":           {sms, sms + "?Body=YES", "/sms?Body=YES", 200, 1},
			"retry policy":     {sms + "#rc=3&rp=ct,rt,5xx", sms, "/sms", 200, 1},
			"credentials":      {"https://ann:pw@shop.example/sms", sms, "/sms", 200, 1},
			"sorted":           {sms + "?t=7&k=otp", sms + "?t=7&k=otp", "/sms?k=otp&t=7", 200, 1},
			"sorted, fields":   {sms + "?t=a%20b&k=1", sms + "?t=a%20b&k=1&Body=YES", "/sms?Body=YES&k=1&t=a+b", 200, 1},
			"tenant":           {sms + "/{tenant}", sms + "/42", "/sms/42", 200, 1},
			"different tenant": {sms + "/{tenant}", sms + "/42", "/sms/43", 401, 0},
			"different value":  {sms + "?t=7&k=1", sms + "?t=7&k=1", "/sms?k=1&t=8", 401, 0},
			"added value":      {sms + "?t=7", sms + "?t=7", "/sms?t=7&t=8", 401, 0},
			"added field":      {sms + "?t=7", sms + "?t=7", "/sms?t=7&Body=YES", 401, 0},
			"removed query":    {sms + "?t=7", sms + "?t=7", "/sms", 401, 0},
			"different scheme": {"http://shop.example/sms", sms + "?Body=YES", "/sms?Body=YES", 401, 0},
		} {
			runs := 0
			once := webhook.EventID(db, webhook.Twilio(c.configured, secret))
			handler := http.StripPrefix("/sms", once(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { runs++ })))
			for range 2 {
				w := getFromTwilio(handler, name, c.signed, c.received)
				if w.Code != c.status || runs != c.runs {
					t.Errorf("%s: got status %d after %d runs, want %d after %d", name, w.Code, runs, c.status, c.runs)
				}
			}
		}
	})
}

func TestTwilioSharedKey(t *testing.T) {
	t.Parallel()
	r := httptest.NewRequest(http.MethodPost, address, http.NoBody)
	r.Header.Set("X-Twilio-Webhooks-Signature-Settings", "key=k1,algorithm=HMAC_SHA256")
	r.Header.Set("X-Twilio-Signature", base64.StdEncoding.EncodeToString(sign(address, "BodyYES")))
	for body, valid := range map[string]bool{"Body=YES": true, "Body=NO": false} {
		if err := webhook.Twilio(address, "token", secret).VerifyRequest(r, []byte(body)); (err == nil) != valid {
			t.Errorf("%s: got error %v, want valid=%v", body, err, valid)
		}
	}
}

func TestTwilioGetsTwiMLForAnEmptySuccess(t *testing.T) {
	t.Parallel()
	const empty = `200 text/xml <?xml version="1.0" encoding="UTF-8"?><Response/>`
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		storeKey(t, db, "twilio", "stored", "")
		sender := webhook.Twilio(address, secret)
		middleware := webhook.EventID(db, sender)(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		endpoint := webhook.Handler(db, sender, func(tx *gorm.DB, event webhook.Event) error {
			switch event.ID {
			case "skipped":
				return webhook.Skip
			case "no content":
				return idempotency.Respond(tx, http.StatusNoContent, nil)
			case "content", "stored":
				return idempotency.Respond(tx, http.StatusOK, event.URL.Query().Get("Body"))
			}
			return nil
		})
		for id, c := range map[string]struct {
			handler http.Handler
			want    string
		}{
			"nil":        {endpoint, empty},
			"skipped":    {endpoint, empty},
			"stored":     {endpoint, empty},
			"middleware": {middleware, empty},
			"no content": {endpoint, "204  "},
			"content":    {endpoint, `200 application/json "STOP"`},
		} {
			for range 2 {
				w := getFromTwilio(c.handler, id, address+"?Body=STOP", "/?Body=STOP")
				got := fmt.Sprintf("%d %s %s", w.Code, w.Header().Get("Content-Type"), w.Body)
				if got != c.want {
					t.Errorf("%s: got %q, want %q", id, got, c.want)
				}
			}
		}
	})
}
