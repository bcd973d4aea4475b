package webhook_test

import (
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

// splitAtCommas changes a header as AWS's adapter for Lambda does. tests/system/lambda uses the adapter itself.
func splitAtCommas(header http.Header) {
	for name, values := range header {
		header[name] = nil
		for part := range strings.SplitSeq(strings.Join(values, ","), ",") {
			header.Add(name, strings.Trim(part, " "))
		}
	}
}

func serve(handler http.Handler, r *http.Request) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	handler.ServeHTTP(w, r)
	return w
}

// signedRequest returns the event id, signed as the named entry of senders does.
func signedRequest(sender, id string, at time.Time) *http.Request {
	body := fmt.Sprintf(`{"id":%q,"event_id":%[1]q}`, id)
	r := httptest.NewRequest(http.MethodPost, "/", strings.NewReader(body))
	senders[sender].sign(r, id, body, at)
	return r
}

func TestEachSenderAfterASplitAtCommas(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for name, s := range senders {
			handler := webhook.Handler(db, s.sender, store)
			expect := func(what string, r *http.Request, want int) {
				splitAtCommas(r.Header)
				if w := serve(handler, r); w.Code != want {
					t.Errorf("%s, %s: got %d %s, want %d", name, what, w.Code, w.Body, want)
				}
			}
			if name != "gitlab's secret token" {
				forged := signedRequest(name, name, time.Now())
				forged.Body = io.NopCloser(strings.NewReader(`{"id":"forged","event_id":"forged"}`))
				expect("forged", forged, http.StatusUnauthorized)
			}
			if s.timed {
				expect("old", signedRequest(name, name, time.Now().Add(-time.Hour)), http.StatusUnauthorized)
			}
			expect("genuine", signedRequest(name, name, time.Now()), http.StatusOK)
			if w := serve(handler, signedRequest(name, name, time.Now())); w.Header().Get("Idempotent-Replayed") != "true" {
				t.Errorf("%s, without the split: got %d %s, want a replay", name, w.Code, w.Body)
			}
		}
		requirePaymentCount(t, db, len(senders))
	})
}

func TestSignatureHeadersWithSeveralValues(t *testing.T) {
	t.Parallel()
	old := fmt.Sprint(time.Now().Add(-time.Hour).Unix())
	now := fmt.Sprint(time.Now().Unix())
	for _, c := range []struct {
		name, sender, header string
		at                   time.Time
		values               func(signature string) []string
		valid                bool
	}{
		{
			name: "rotation", sender: "svix", header: "Svix-Signature", at: time.Now(), valid: true,
			values: func(signature string) []string { return strings.Split("v1,b2xk "+signature, ",") },
		},
		{
			name: "repeated line", sender: "svix", header: "Svix-Signature", at: time.Now(), valid: true,
			values: func(signature string) []string { return []string{signature, signature} },
		},
		{
			name: "only the version", sender: "svix", header: "Svix-Signature", at: time.Now(),
			values: func(string) []string { return []string{"v1", ""} },
		},
		{
			name: "second line with another time", sender: "stripe", header: "Stripe-Signature", at: time.Now(), valid: true,
			values: func(signature string) []string { return []string{signature, "t=" + old + ",v1=00"} },
		},
		{
			name: "new time after an old signature", sender: "stripe", header: "Stripe-Signature", at: time.Now().Add(-time.Hour),
			values: func(signature string) []string { return strings.Split(signature+",t="+now, ",") },
		},
		{
			name: "new time before an old signature", sender: "stripe", header: "Stripe-Signature", at: time.Now().Add(-time.Hour),
			values: func(signature string) []string { return strings.Split("t="+now+","+signature, ",") },
		},
	} {
		r := signedRequest(c.sender, "1", c.at)
		r.Header[c.header] = c.values(r.Header.Get(c.header))
		body, _ := io.ReadAll(r.Body)
		if err := senders[c.sender].sender.Verify(r.Header, body); (err == nil) != c.valid {
			t.Errorf("%s, %s: got error %v, want valid=%t", c.sender, c.name, err, c.valid)
		}
	}
}

func TestTwilioSharedKeyAfterASplitAtCommas(t *testing.T) {
	t.Parallel()
	r := httptest.NewRequest(http.MethodPost, address, http.NoBody)
	r.Header.Set("X-Twilio-Webhooks-Signature-Settings", "key=k1,algorithm=HMAC_SHA256")
	r.Header.Set("X-Twilio-Signature", base64.StdEncoding.EncodeToString(sign(address, "BodyYES")))
	splitAtCommas(r.Header)
	for body, valid := range map[string]bool{"Body=YES": true, "Body=NO": false} {
		if err := webhook.Twilio(address, secret).VerifyRequest(r, []byte(body)); (err == nil) != valid {
			t.Errorf("%s: got error %v, want valid=%t", body, err, valid)
		}
	}
}

func TestGitLabSecretTokenAfterASplitAtCommas(t *testing.T) {
	t.Parallel()
	sender := webhook.GitLab("one,two", "three, four")
	for token, valid := range map[string]bool{
		"one,two": true, "three, four": true,
		"one": false, "two": false, "one,": false, "two,one": false, "one,two,three": false, ",": false, "": false,
	} {
		header := http.Header{"X-Gitlab-Token": {token}}
		splitAtCommas(header)
		if err := sender.Verify(header, nil); (err == nil) != valid {
			t.Errorf("%q: got error %v, want valid=%t", token, err, valid)
		}
	}
}

// An attacker has captured a request, and may change anything but its body and its signature.
func TestSignedEventIDCannotBeSwapped(t *testing.T) {
	t.Parallel()
	moveTo := func(prefix string, header http.Header) {
		for _, field := range []string{"Id", "Timestamp", "Signature"} {
			value := header.Get("Webhook-"+field) + header.Get("Svix-"+field)
			header.Del("Webhook-" + field)
			header.Del("Svix-" + field)
			header.Set(prefix+field, value)
		}
	}
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		for _, name := range []string{"stripe", "slack", "paddle", "square", "gitlab", "standard", "svix"} {
			runs := 0
			handler := webhook.Handler(db, senders[name].sender, func(*gorm.DB, webhook.Event) error {
				runs++
				return nil
			})
			serve(handler, signedRequest(name, "original", time.Now()))
			for _, prefix := range []string{"Webhook-", "Svix-"} {
				for _, idHeader := range []string{"Idempotency-Key", "Webhook-Id", "Svix-Id"} {
					for _, values := range [][]string{{"other"}, {"", "other"}, {"original", "other"}, {"other", "original"}, {"original,other"}} {
						r := signedRequest(name, "original", time.Now())
						moveTo(prefix, r.Header)
						r.Header[idHeader] = values
						serve(handler, r)
					}
				}
			}
			if runs != 1 {
				t.Errorf("%s: the handler ran %d times, want once", name, runs)
			}
		}
	})
}
