package webhook

import (
	"crypto/hmac"
	"crypto/sha1" //nolint:gosec // Twilio signs by it, and an HMAC needs no more
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
)

// Twilio verifies the header X-Twilio-Signature, which covers the address too: the URL as it is written at Twilio. The
// id is in the header I-Twilio-Idempotency-Token, which is not signed: see [GitHub]. The body is a form, which
// url.ParseQuery reads.
//
// Calls and messages expect an answer in TwiML: see idempotency.RespondRaw.
func Twilio(address string, tokens ...string) Sender {
	need("Twilio", tokens)
	signed := needAddress("Twilio", address)
	id := HeaderID("I-Twilio-Idempotency-Token")
	return Sender{
		Source:     "twilio",
		ID:         id,
		providerID: id,
		VerifyRequest: func(r *http.Request, body []byte) error {
			fields, err := twilioFields(r.URL.Query().Get("bodySHA256"), body)
			if err != nil {
				return err
			}
			given := r.Header.Get("X-Twilio-Signature")
			for _, host := range twilioHosts(signed) {
				text := url.URL{Scheme: signed.Scheme, User: signed.User, Host: host, Path: signed.Path, RawPath: signed.RawPath, RawQuery: r.URL.RawQuery}
				for _, token := range tokens {
					hash := hmac.New(sha1.New, []byte(token))
					hash.Write([]byte(text.String() + fields))
					if hmac.Equal([]byte(given), []byte(base64.StdEncoding.EncodeToString(hash.Sum(nil)))) {
						return nil
					}
				}
			}
			return mismatch(r.Header, "X-Twilio-Signature", address)
		},
		RetryHorizon: 15 * time.Second,
	}
}

// twilioFields is what is signed of a body: each field of a form, sorted, and nothing of JSON, whose hash is in the
// address.
func twilioFields(hash string, body []byte) (string, error) {
	if hash != "" {
		if sum := sha256.Sum256(body); hex.EncodeToString(sum[:]) != hash {
			return "", errors.New("the body does not match bodySHA256 in the address")
		}
		return "", nil
	}
	fields, err := url.ParseQuery(string(body))
	if err != nil {
		return "", errors.New("the body is no form")
	}
	var text strings.Builder
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		for _, value := range slices.Compact(slices.Sorted(slices.Values(fields[name]))) {
			text.WriteString(name + value)
		}
	}
	return text.String(), nil
}

// twilioHosts are the spellings of a host: Twilio signs some requests with the port, and others without.
func twilioHosts(address *url.URL) []string {
	if port := address.Port(); port != "" {
		return []string{address.Host, address.Host[:len(address.Host)-len(":"+port)]}
	}
	return []string{address.Host, address.Host + map[string]string{"https": ":443", "http": ":80"}[address.Scheme]}
}
