// Package signing signs requests as the senders of webhooks do. It is written from their documentation and shares
// nothing with package webhook, so that each of the two tests the other.
package signing

import (
	"crypto/hmac"
	"crypto/sha1" //nolint:gosec // Twilio's choice
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"hash"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// Sign gives a request the headers by which its sender proves that it sends this body at this time. What else the
// sender signs has to be there before: the header Webhook-Id of Standard Webhooks and GitLab, the address of Square and
// Twilio. The sender api is a client of an API, whose secret is a bearer token.
func Sign(r *http.Request, sender, secret string, body []byte, at time.Time) error {
	text, now := string(body), fmt.Sprint(at.Unix())
	address, _, _ := strings.Cut(r.URL.String(), "#")
	switch sender {
	case "stripe":
		r.Header.Set("Stripe-Signature", fmt.Sprintf("t=%s,v1=%x", now, sum(sha256.New, secret, now+"."+text)))
	case "github":
		r.Header.Set("X-Hub-Signature-256", fmt.Sprintf("sha256=%x", sum(sha256.New, secret, text)))
	case "shopify":
		r.Header.Set("X-Shopify-Hmac-Sha256", inBase64(sum(sha256.New, secret, text)))
	case "slack":
		r.Header.Set("X-Slack-Request-Timestamp", now)
		r.Header.Set("X-Slack-Signature", fmt.Sprintf("v0=%x", sum(sha256.New, secret, "v0:"+now+":"+text)))
	case "paddle":
		r.Header.Set("Paddle-Signature", fmt.Sprintf("ts=%s;h1=%x", now, sum(sha256.New, secret, now+":"+text)))
	case "square":
		r.Header.Set("X-Square-Hmacsha256-Signature", inBase64(sum(sha256.New, secret, address+text)))
	case "twilio":
		r.Header.Set("X-Twilio-Signature", inBase64(sum(sha1.New, secret, address+fields(text))))
	case "gitlab", "standard":
		encoded, isKey := strings.CutPrefix(secret, "whsec_")
		if sender == "gitlab" && !isKey { // the older kind, which signs nothing
			r.Header.Set("X-Gitlab-Token", secret)
			return nil
		}
		key, err := base64.StdEncoding.DecodeString(encoded)
		if err != nil {
			return errors.New("the secret is not in base64")
		}
		r.Header.Set("Webhook-Timestamp", now)
		r.Header.Set("Webhook-Signature", "v1,"+inBase64(sum(sha256.New, string(key), r.Header.Get("Webhook-Id")+"."+now+"."+text)))
	case "api":
		if secret != "" {
			r.Header.Set("Authorization", "Bearer "+secret)
		}
	default:
		return fmt.Errorf("nobody knows how %q signs", sender)
	}
	return nil
}

// fields are a form's names and values as Twilio signs them: sorted, and with nothing between.
func fields(form string) (text string) {
	values, _ := url.ParseQuery(form)
	for _, name := range slices.Sorted(maps.Keys(values)) {
		for _, value := range slices.Compact(slices.Sorted(slices.Values(values[name]))) {
			text += name + value
		}
	}
	return text
}

func sum(algorithm func() hash.Hash, secret, text string) []byte {
	mac := hmac.New(algorithm, []byte(secret))
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

func inBase64(sum []byte) string { return base64.StdEncoding.EncodeToString(sum) }
