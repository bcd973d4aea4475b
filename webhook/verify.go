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

// HMAC verifies that a header has the body's HMAC-SHA256 under one of the secrets, behind a prefix and in an encoding
// such as hex.EncodeToString.
func HMAC(name, prefix string, encode func([]byte) string, secrets ...string) func(http.Header, []byte) error {
	requireSecrets("HMAC", secrets)
	return urlHMAC("", name, prefix, encode, secrets)
}

// urlHMAC is an HMAC of the address and the body.
func urlHMAC(address, name, prefix string, encode func([]byte) string, secrets []string) func(http.Header, []byte) error {
	return func(header http.Header, body []byte) error {
		given := header.Get(name)
		for _, secret := range secrets {
			if hmac.Equal([]byte(given), []byte(prefix+encode(hmacSHA256(secret, address, body)))) {
				return nil
			}
		}
		return mismatchError(header, name, address)
	}
}

// mismatchError says what is wrong with the signature in a header.
func mismatchError(header http.Header, name, address string) error {
	switch {
	case header.Get(name) == "":
		return fmt.Errorf("the request has no header %s", name)
	case address != "":
		return fmt.Errorf("the header %s does not match: compare the secrets, and the address with the one at the sender", name)
	}
	return fmt.Errorf("the header %s does not match", name)
}

// timestampTolerance is how old a request may be, or how far ahead its sender's clock. A sender signs each delivery anew.
const timestampTolerance = 5 * time.Minute

// verifyTimestamped verifies that one of the signatures is that of a prefix, which has the time in it, and the body: a scheme
// such as v1= and hexadecimal digits.
func verifyTimestamped(timestamp, prefix string, body []byte, scheme string, signatures, secrets []string) error {
	seconds, err := strconv.ParseInt(timestamp, 10, 64)
	if err != nil {
		return errors.New("the request has no signature, or one without a time")
	}
	if age := time.Since(time.Unix(seconds, 0)); age.Abs() > timestampTolerance {
		return fmt.Errorf("the signature is %v old: compare the clocks", age.Round(time.Second))
	}
	for _, secret := range secrets {
		want := scheme + hex.EncodeToString(hmacSHA256(secret, prefix, body))
		if slices.ContainsFunc(signatures, func(given string) bool { return hmac.Equal([]byte(given), []byte(want)) }) {
			return nil
		}
	}
	return errors.New("no signature matches")
}

// parseSignatureHeader reads a header such as t=1,v1=a,v1=b: its time, and all parts, of which some are signatures.
func parseSignatureHeader(header, separator, timePrefix string) (timestamp string, parts []string) {
	parts = strings.Split(header, separator)
	for _, part := range parts {
		if value, ok := strings.CutPrefix(part, timePrefix); ok {
			timestamp = value
		}
	}
	return timestamp, parts
}

func hmacSHA256(secret, prefix string, body []byte) []byte {
	hash := hmac.New(sha256.New, []byte(secret))
	hash.Write([]byte(prefix))
	hash.Write(body)
	return hash.Sum(nil)
}

// requireSecrets refuses a secret that is missing, perhaps from the environment, since everybody could sign with it; and a file's
// last line break.
func requireSecrets(what string, secrets []string) {
	bad := func(secret string) bool { return secret == "" || strings.TrimSpace(secret) != secret }
	if len(secrets) == 0 || slices.ContainsFunc(secrets, bad) {
		panic("webhook: " + what + " needs a secret that is not empty, and has no white space around it")
	}
}

// requireURL refuses what cannot be the address that a sender signs.
func requireURL(what, address string) *url.URL {
	parsed, err := url.Parse(address)
	if err != nil || parsed.Scheme == "" || parsed.Host == "" {
		panic("webhook: " + what + " needs the address that it delivers to, such as https://example.com/webhooks")
	}
	return parsed
}
