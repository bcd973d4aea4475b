package webhook_test

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/gorm-idempotency/idempotency/webhook"
)

// The preset verifies signatures itself, so it could drift from the specification's reference implementation.
func TestStandardWebhooksAgreesWithTheReferenceLibrary(t *testing.T) {
	t.Parallel()
	reference, err := standardwebhooks.NewWebhook(secret)
	if err != nil {
		t.Fatal(err)
	}
	verify := webhook.StandardWebhooks("standard", secret).Verify
	body := []byte(`{"rate":"5%d"}`)
	timestamps := []string{"%d", "+%d", "0%d", "-%d", " %d", "%d.0", "%d000", "%d00000000000", "%x"}
	signatures := []string{"%s", "v1,a %s", "%s v1a,b", " %s ", "%s=", "v%s", "%.46s", "%.0s"}
	for _, id := range []string{"msg_1", "a.1", "%s", "é", ""} {
		for _, offset := range []time.Duration{0, -4 * time.Minute, 4 * time.Minute, -6 * time.Minute, 6 * time.Minute} {
			at := time.Now().Add(offset)
			signed, _ := reference.Sign(id, at, body)
			for _, timestamp := range timestamps {
				for _, signature := range signatures {
					header := http.Header{
						"Webhook-Id":        {id},
						"Webhook-Timestamp": {fmt.Sprintf(timestamp, at.Unix())},
						"Webhook-Signature": {fmt.Sprintf(signature, signed)},
					}
					got := verify(header, body)
					want := reference.Verify(body, header)
					if (got == nil) != (want == nil) {
						t.Errorf("%q: got %v, want %v", header, got, want)
					}
				}
			}
		}
	}
}
