package webhook

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"mime"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/gorm-idempotency/idempotency"
)

// QueryID returns a function for Sender.RequestID that takes the ID from a query parameter. A missing, empty or
// repeated parameter is an error.
func QueryID(name string) func(*http.Request, []byte) (string, error) {
	return func(r *http.Request, _ []byte) (string, error) {
		if values := r.URL.Query()[name]; len(values) == 1 && values[0] != "" {
			return values[0], nil
		}
		return "", fmt.Errorf("the request needs one query parameter %s", name)
	}
}

// isForm reports whether an event's body is a URL-encoded form. Some clients send JSON with that content type.
func isForm(event Event) bool {
	mediaType, _, _ := mime.ParseMediaType(event.Header.Get("Content-Type"))
	return mediaType == "application/x-www-form-urlencoded" && !json.Valid(event.Body)
}

// queryDigest is the digest of one request whose event is in its query or form. ignore is Sender.Ignore.
//
// The query is not passed as the payload, so that a key stored with the digest of the empty body still matches.
func queryDigest(query string, ignore []string) idempotency.Digest {
	if values, err := url.ParseQuery(query); err == nil {
		for _, pointer := range ignore {
			values.Del(strings.TrimPrefix(pointer, "/"))
		}
		query = values.Encode()
	}
	return idempotency.Digest{
		Name: fmt.Sprintf("url-query%q", slices.Sorted(slices.Values(ignore))),
		Sum:  func([]byte) [sha256.Size]byte { return sha256.Sum256([]byte(query)) },
	}
}

// receivedURL returns the request's URL as the server received it, before middleware such as http.StripPrefix.
func receivedURL(r *http.Request) *url.URL {
	if received, err := url.ParseRequestURI(r.RequestURI); err == nil {
		return received
	}
	return r.URL
}
