package webhook

import (
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// HMAC returns a function for Sender.Verify that checks an HMAC-SHA256 signature of the body. The header called name
// must hold prefix followed by the signature, encoded with a function such as hex.EncodeToString. Any of the secrets
// may match. HMAC panics if there is no secret, or if one is empty or has surrounding white space.
func HMAC(name, prefix string, encode func([]byte) string, secrets ...string) func(http.Header, []byte) error {
	requireSecrets("HMAC", secrets)
	return HMACWithHash(sha256.New, name, prefix, encode, secrets...)
}

// HMACWithHash is [HMAC] with another hash function, such as sha512.New.
func HMACWithHash(algorithm func() hash.Hash, name, prefix string, encode func([]byte) string, secrets ...string) func(http.Header, []byte) error {
	requireSecrets("HMACWithHash", secrets)
	return hmacVerifier{headerName: name, prefix: prefix, algorithm: algorithm, encode: encode, secrets: secrets}.verify
}

// verifyFunc has the signature of Sender.Verify.
type verifyFunc = func(header http.Header, body []byte) error

// hmacVerifier verifies a header that holds one HMAC signature.
type hmacVerifier struct {
	headerName string

	// prefix precedes the encoded signature in the header.
	prefix string

	// signedURL precedes the body in the signed data. It is empty if the provider signs only the body.
	signedURL string

	algorithm func() hash.Hash
	encode    func([]byte) string
	secrets   []string
}

func (v hmacVerifier) verify(header http.Header, body []byte) error {
	got := header.Get(v.headerName)
	for _, secret := range v.secrets {
		want := v.prefix + v.encode(hmacSum(v.algorithm, secret, v.signedURL, body))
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
		return fmt.Errorf("the %s header is missing", name)
	case signedURL != "":
		return fmt.Errorf("the %s header does not match: check the secret, and that the URL is the one configured at the provider", name)
	}
	return fmt.Errorf("the %s header does not match: check the secret", name)
}

// timestampTolerance is how far a signature's timestamp may be in the past or the future. Providers sign each
// redelivery with a new timestamp.
const timestampTolerance = 5 * time.Minute

// timestampedSignature is a request's HMAC-SHA256 of a timestamp and the body.
type timestampedSignature struct {
	// timestamp is the time of signing, in Unix seconds.
	timestamp string

	// signedPrefix precedes the body in the signed data. It contains the timestamp.
	signedPrefix string

	// scheme precedes an encoded signature, for example "v1=".
	scheme string

	encode func([]byte) string

	// candidates are the values from the request. One of them must be a valid signature.
	candidates []string
}

func (s timestampedSignature) verify(body []byte, secrets []string) error {
	seconds, err := strconv.ParseInt(s.timestamp, 10, 64)
	if err != nil {
		return errors.New("the signature header is missing or has no valid timestamp")
	}
	age := time.Since(time.Unix(seconds, 0))
	switch {
	case age > timestampTolerance:
		return fmt.Errorf("the signature's timestamp is %v in the past: check the server's clock", age.Round(time.Second))
	case age < -timestampTolerance:
		return fmt.Errorf("the signature's timestamp is %v in the future: check the server's clock", age.Abs().Round(time.Second))
	}
	for _, secret := range secrets {
		want := s.scheme + s.encode(hmacSum(sha256.New, secret, s.signedPrefix, body))
		if containsConstantTime(s.candidates, want) {
			return nil
		}
	}
	return errors.New("the signature does not match: check the secret")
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

// hmacSum signs prefix followed by body.
func hmacSum(algorithm func() hash.Hash, secret, prefix string, body []byte) []byte {
	mac := hmac.New(algorithm, []byte(secret))
	mac.Write([]byte(prefix))
	mac.Write(body)
	return mac.Sum(nil)
}

// requireSecrets panics if there is no secret, or if one is empty or has surrounding white space. An empty secret, as
// from an unset environment variable, would let anyone sign. White space is usually the trailing newline of a file.
func requireSecrets(caller string, secrets []string) {
	if len(secrets) == 0 {
		panic("webhook: " + caller + ": no secret: pass at least one")
	}
	for i, secret := range secrets {
		name := secretName(caller, i, len(secrets))
		switch {
		case secret == "":
			panic(name + " is empty: check that its environment variable is set, and pass only the secrets that are in use")
		case strings.TrimSpace(secret) != secret:
			panic(name + " starts or ends with white space, such as a newline: remove it with strings.TrimSpace")
		}
	}
}

// secretName starts a panic message about the secret at index, as in "webhook: Stripe: secret 2 of 2".
func secretName(caller string, index, count int) string {
	if count == 1 {
		return "webhook: " + caller + ": the secret"
	}
	return fmt.Sprintf("webhook: %s: secret %d of %d", caller, index+1, count)
}

// requireURL parses the URL that a provider signs. It panics unless the URL is absolute.
func requireURL(caller, rawURL string) *url.URL {
	parsed, err := url.Parse(rawURL)
	if err != nil || parsed.Scheme == "" || parsed.Host == "" {
		panic("webhook: " + caller + ": address is not an absolute URL: " +
			"pass the endpoint's public URL, such as https://example.com/webhooks")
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
