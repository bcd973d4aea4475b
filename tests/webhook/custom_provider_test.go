package webhook_test

import (
	"crypto/hmac"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/hex"
	"hash"
	"net/http"
	"testing"

	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/testrig/testdb"
	"github.com/gorm-idempotency/idempotency/webhook"
)

func TestCustomProviderWithAnotherHashAndANestedID(t *testing.T) {
	t.Parallel()
	testdb.Each(t, func(t *testing.T) {
		db := open(t)
		sender := webhook.Sender{
			Source: "paystack",
			ID:     webhook.FieldID("/data/id"),
			Verify: webhook.HMACWithHash(sha512.New, "X-Paystack-Signature", "", hex.EncodeToString, "previous", secret),
		}
		handler := webhook.Handler(db, sender, func(tx *gorm.DB, event webhook.Event) error { return tx.Create(&payment{ID: event.ID}).Error })
		post := func(algorithm func() hash.Hash, want int) {
			t.Helper()
			const body = `{"event":"charge.success","data":{"id":9007199254740993}}`
			mac := hmac.New(algorithm, []byte(secret))
			mac.Write([]byte(body))
			if w := send(handler, http.MethodPost, "/", body, "X-Paystack-Signature", hex.EncodeToString(mac.Sum(nil))); w.Code != want {
				t.Errorf("got status %d, want %d", w.Code, want)
			}
		}
		post(sha256.New, http.StatusUnauthorized)
		post(sha512.New, http.StatusOK)
		post(sha512.New, http.StatusOK)
		requirePayments(t, db, "9007199254740993")
	})
}

func TestFieldIDFollowsAPointer(t *testing.T) {
	t.Parallel()
	const body = `{"a/b":{"~1":"escaped"},"a.b":"dotted","list":[{"id":"first"},7],"data":{"id":"null","none":null,"0":"member"}}`
	for name, want := range map[string]string{
		"/a~1b/~01": "escaped", "a.b": "dotted", "/list/0/id": "first", "/list/1": "7", "/data/0": "member",
		"/data": "", "/data/id": "", "/data/none": "", "/data/none/id": "", "/list/2": "", "/list/-1": "", "/missing/id": "", "/a.b/0": "",
	} {
		got, err := webhook.FieldID(name)(nil, []byte(body))
		if (err != nil) != (want == "") || err == nil && got != want {
			t.Errorf("%s: got %q and the error %v, want %q", name, got, err, want)
		}
	}
	if recovered(func() { webhook.FieldID("/a~b") }) == nil {
		t.Error("an invalid pointer was accepted")
	}
}
