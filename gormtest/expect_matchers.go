package gormtest

import (
	"bytes"
	"database/sql/driver"
	"encoding/json"
	"fmt"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

// digestCapture matches any digest and passes it to onMatch, so that the stored row can have the same one.
type digestCapture struct{ onMatch func(digest []byte) }

// Match implements sqlmock.Argument.
func (d *digestCapture) Match(value driver.Value) bool {
	digest, ok := value.([]byte)
	if ok {
		d.onMatch(digest)
	}
	return ok
}

// bodyMatcher matches the body of a response.
type bodyMatcher struct {
	// want is nil if the response has no body.
	want []byte

	// equal compares two bodies.
	equal func(got, want []byte) bool
}

// Match implements sqlmock.Argument.
func (b bodyMatcher) Match(value driver.Value) bool {
	got, _ := value.([]byte)
	samePresence := (got == nil) == (b.want == nil)
	return samePresence && b.equal(got, b.want)
}

// equalJSON compares JSON by value. Text without a canonical form, such as an object that repeats a name, is equal
// only to the same bytes.
func equalJSON(a, b []byte) bool {
	if bytes.Equal(a, b) {
		return true
	}
	canonicalA, errA := canonjson.Canonical(a, nil)
	canonicalB, errB := canonjson.Canonical(b, nil)
	return errA == nil && errB == nil && bytes.Equal(canonicalA, canonicalB)
}

// encodeBody encodes a body as idempotency.Respond does. It returns nil if there is no body.
func encodeBody(body any) []byte {
	switch body := body.(type) {
	case nil:
		return nil
	case json.RawMessage:
		return body
	case []byte:
		return body
	}
	text, err := json.Marshal(body)
	if err != nil {
		panic(fmt.Sprintf("gormtest: encode the expected response body: %v", err))
	}
	return text
}

// encodeHeader encodes headers as idempotency.RespondRaw does, which stores them even if they are empty.
func encodeHeader(header map[string][]string) []byte {
	if len(header) == 0 {
		return []byte("{}")
	}
	text, _ := json.Marshal(header) // Strings always marshal.
	return text
}
