package webhook_test

import (
	"io"
	"strings"
	"testing"
	"time"
)

// Supabase separates its signatures with a comma and a space.
func TestStandardSignaturesSeparatedByCommas(t *testing.T) {
	t.Parallel()
	for list, valid := range map[string]bool{
		"GENUINE, v1,b2xk": true, "v1,b2xk, GENUINE": true, "v1,b2xk, GENUINE, v1,bmV3": true, "GENUINE v1,b2xk": true,
		"v1,b2xk, v1,bmV3": false, "v1,, v1,": false, "v2,GENUINEx": false,
	} {
		r := signedRequest("standard", "1", time.Now())
		r.Header.Set("Webhook-Signature", strings.ReplaceAll(list, "GENUINE", r.Header.Get("Webhook-Signature")))
		body, _ := io.ReadAll(r.Body)
		for _, form := range []string{"as sent", "after a split at commas"} {
			if err := senders["standard"].sender.Verify(r.Header, body); (err == nil) != valid {
				t.Errorf("%q %s: got error %v, want valid=%t", list, form, err, valid)
			}
			splitAtCommas(r.Header)
		}
	}
}
