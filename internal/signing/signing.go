// Package signing signs requests the way webhook providers do. It follows their documentation and shares no code with
// package webhook, so that each package tests the other. It imports only the standard library.
package signing

import (
	"crypto/hmac"
	"crypto/sha1" //nolint:gosec // Twilio signs with SHA-1.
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

// Sign sets the headers that authenticate r as sent by sender with the given body at the given time.
//
// Everything else that the signature covers must already be set: the Webhook-Id header for Standard Webhooks and
// GitLab, Svix-Id for Svix, and the URL for Square and Twilio. The sender "api" is an API client, whose secret is a
// bearer token.
func Sign(r *http.Request, sender, secret string, body []byte, at time.Time) error {
	timestamp := fmt.Sprint(at.Unix())
	endpoint, _, _ := strings.Cut(r.URL.String(), "#")
	switch sender {
	case "stripe":
		r.Header.Set("Stripe-Signature", fmt.Sprintf("t=%s,v1=%x", timestamp, hmacSum(sha256.New, secret, timestamp+".", body)))
	case "github":
		r.Header.Set("X-Hub-Signature-256", fmt.Sprintf("sha256=%x", hmacSum(sha256.New, secret, "", body)))
	case "shopify":
		r.Header.Set("X-Shopify-Hmac-Sha256", encodeBase64(hmacSum(sha256.New, secret, "", body)))
	case "slack":
		r.Header.Set("X-Slack-Request-Timestamp", timestamp)
		r.Header.Set("X-Slack-Signature", fmt.Sprintf("v0=%x", hmacSum(sha256.New, secret, "v0:"+timestamp+":", body)))
	case "paddle":
		r.Header.Set("Paddle-Signature", fmt.Sprintf("ts=%s;h1=%x", timestamp, hmacSum(sha256.New, secret, timestamp+":", body)))
	case "square":
		r.Header.Set("X-Square-Hmacsha256-Signature", encodeBase64(hmacSum(sha256.New, secret, endpoint, body)))
	case "twilio":
		r.Header.Set("X-Twilio-Signature", encodeBase64(hmacSum(sha1.New, secret, endpoint, twilioFields(body))))
	case "gitlab":
		if strings.HasPrefix(secret, standardSecretPrefix) {
			return signStandard(r, "Webhook-", secret, timestamp, body)
		}
		r.Header.Set("X-Gitlab-Token", secret) // The legacy token is sent as is, without a signature.
	case "standard":
		return signStandard(r, "Webhook-", secret, timestamp, body)
	case "svix":
		return signStandard(r, "Svix-", secret, timestamp, body)
	case "api":
		if secret != "" {
			r.Header.Set("Authorization", "Bearer "+secret)
		}
	default:
		return fmt.Errorf("unknown sender %q", sender)
	}
	return nil
}

const standardSecretPrefix = "whsec_"

// signStandard signs r according to the Standard Webhooks specification, with header names that start with prefix.
func signStandard(r *http.Request, prefix, secret, timestamp string, body []byte) error {
	secret = strings.TrimPrefix(secret, "v1,") // Supabase shows its secrets with the version.
	key, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(secret, standardSecretPrefix))
	if err != nil {
		return errors.New("the secret is not valid base64: copy it from the provider, with or without its whsec_ prefix")
	}
	idAndTime := r.Header.Get(prefix+"Id") + "." + timestamp + "."
	r.Header.Set(prefix+"Timestamp", timestamp)
	r.Header.Set(prefix+"Signature", "v1,"+encodeBase64(hmacSum(sha256.New, string(key), idAndTime, body)))
	return nil
}

// twilioFields returns a form's names and values as Twilio signs them: sorted, and concatenated without separators.
func twilioFields(form []byte) (fields []byte) {
	values, _ := url.ParseQuery(string(form))
	for _, name := range slices.Sorted(maps.Keys(values)) {
		for _, value := range slices.Compact(slices.Sorted(slices.Values(values[name]))) {
			fields = append(fields, name+value...)
		}
	}
	return fields
}

// hmacSum signs prefix followed by body. It does not join them, which would copy a large body for each concurrent delivery.
func hmacSum(algorithm func() hash.Hash, secret, prefix string, body []byte) []byte {
	mac := hmac.New(algorithm, []byte(secret))
	mac.Write([]byte(prefix))
	mac.Write(body)
	return mac.Sum(nil)
}

func encodeBase64(sum []byte) string { return base64.StdEncoding.EncodeToString(sum) }
