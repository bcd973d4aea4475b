package webhook

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// HMAC returns a function for Sender.Verify. It checks that the header name contains prefix followed by the body's
// HMAC-SHA256 under one of the secrets, in an encoding such as hex.EncodeToString.
func HMAC(name, prefix string, encode func([]byte) string, secrets ...string) func(http.Header, []byte) error {
	requireSecrets("HMAC", secrets)
	return hmacVerifier{headerName: name, prefix: prefix, encode: encode, secrets: secrets}.verify
}

// hmacVerifier verifies a header that holds one HMAC-SHA256 signature.
type hmacVerifier struct {
	headerName string

	// prefix precedes the encoded signature in the header.
	prefix string

	// signedURL precedes the body in the signed data. It is empty if the provider signs only the body.
	signedURL string

	encode  func([]byte) string
	secrets []string
}

func (v hmacVerifier) verify(header http.Header, body []byte) error {
	got := header.Get(v.headerName)
	for _, secret := range v.secrets {
		want := v.prefix + v.encode(hmacSHA256(secret, v.signedURL, body))
		if hmac.Equal([]byte(got), []byte(want)) {
			return nil
		}
	}
	return mismatchError(header, v.headerName, v.signedURL)
}

// mismatchError explains why the signature in the header name was rejected. signedURL is empty if no URL is signed.
func mismatchError(header http.Header, name, signedURL string) error {
	switch {
	case header.Get(name) == "":
		return fmt.Errorf("the request has no header %s", name)
	case signedURL != "":
		return fmt.Errorf("the header %s does not match: compare the secrets, and the address with the one at the sender", name)
	}
	return fmt.Errorf("the header %s does not match", name)
}

// timestampTolerance is how far a signature's timestamp may be in the past or the future. Providers sign each
// redelivery with a new timestamp.
const timestampTolerance = 5 * time.Minute

// timestampedSignature is a request's hexadecimal HMAC-SHA256 of a timestamp and the body.
type timestampedSignature struct {
	// timestamp is the time of signing, in Unix seconds.
	timestamp string

	// signedPrefix precedes the body in the signed data. It contains the timestamp.
	signedPrefix string

	// scheme precedes the hexadecimal digits of a signature, for example "v1=".
	scheme string

	// candidates are the values from the request. One of them must be a valid signature.
	candidates []string
}

func (s timestampedSignature) verify(body []byte, secrets []string) error {
	seconds, err := strconv.ParseInt(s.timestamp, 10, 64)
	if err != nil {
		return errors.New("the request has no signature, or one without a time")
	}
	age := time.Since(time.Unix(seconds, 0))
	if age.Abs() > timestampTolerance {
		return fmt.Errorf("the signature is %v old: compare the clocks", age.Round(time.Second))
	}
	for _, secret := range secrets {
		want := s.scheme + hex.EncodeToString(hmacSHA256(secret, s.signedPrefix, body))
		if containsConstantTime(s.candidates, want) {
			return nil
		}
	}
	return errors.New("no signature matches")
}

// parseSignatureHeader splits a header such as "t=1,v1=a,v1=b". It returns the timestamp and all parts, some of which
// are signatures.
func parseSignatureHeader(header, separator, timestampPrefix string) (timestamp string, parts []string) {
	parts = strings.Split(header, separator)
	for _, part := range parts {
		if value, ok := strings.CutPrefix(part, timestampPrefix); ok {
			timestamp = value
		}
	}
	return timestamp, parts
}

// containsConstantTime reports whether values contains target, comparing each value in constant time.
func containsConstantTime(values []string, target string) bool {
	return slices.ContainsFunc(values, func(value string) bool { return hmac.Equal([]byte(value), []byte(target)) })
}

// hmacSHA256 signs prefix followed by body.
func hmacSHA256(secret, prefix string, body []byte) []byte {
	hash := hmac.New(sha256.New, []byte(secret))
	hash.Write([]byte(prefix))
	hash.Write(body)
	return hash.Sum(nil)
}

// requireSecrets panics if there is no secret, or if one is empty or has surrounding white space. An empty secret, as
// from an unset environment variable, would let anyone sign. White space is usually the trailing newline of a file.
func requireSecrets(caller string, secrets []string) {
	isInvalid := func(secret string) bool { return secret == "" || strings.TrimSpace(secret) != secret }
	if len(secrets) == 0 || slices.ContainsFunc(secrets, isInvalid) {
		panic("webhook: " + caller + " needs a secret that is not empty, and has no white space around it")
	}
}

// requireURL parses the URL that a provider signs. It panics unless the URL is absolute.
func requireURL(caller, rawURL string) *url.URL {
	parsed, err := url.Parse(rawURL)
	if err != nil || parsed.Scheme == "" || parsed.Host == "" {
		panic("webhook: " + caller + " needs the address that it delivers to, such as https://example.com/webhooks")
	}
	return parsed
}

// receivedURL returns the request's URL as the server received it, before middleware such as http.StripPrefix.
func receivedURL(r *http.Request) *url.URL {
	received, err := url.ParseRequestURI(r.RequestURI)
	if err != nil {
		return r.URL
	}
	return received
}
