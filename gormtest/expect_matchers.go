package gormtest

import (
	"bytes"
	"database/sql/driver"
	"encoding/json"
	"fmt"
	"testing"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

// digestCapture reports the digest that a call claims its key with, so that the stored one can be the same.
type digestCapture struct{ onMatch func(digest []byte) }

// Match implements sqlmock.Argument.
func (d *digestCapture) Match(value driver.Value) bool {
	digest, ok := value.([]byte)
	if ok {
		d.onMatch(digest)
	}
	return ok
}

// bodyMatcher is the body of a response. go-sqlmock does not print what differs, so it goes to the log of a [Mock]'s
// test.
type bodyMatcher struct {
	text    []byte // nil: there is none
	byValue bool   // it is compared as JSON
	t       testing.TB
}

// Match implements sqlmock.Argument.
func (b bodyMatcher) Match(value driver.Value) bool {
	got, _ := value.([]byte)
	if (got == nil) == (b.text == nil) && (bytes.Equal(got, b.text) || b.byValue && equalJSON(got, b.text)) {
		return true
	}
	if b.t != nil {
		b.t.Logf("gormtest: the response body is %q, want %q", got, b.text)
	}
	return false
}

// equalJSON compares by value. What has no canonical form, such as an object that repeats a name, equals nothing.
func equalJSON(a, b []byte) bool {
	canonicalA, errA := canonjson.Canonical(a, nil)
	canonicalB, errB := canonjson.Canonical(b, nil)
	return errA == nil && errB == nil && bytes.Equal(canonicalA, canonicalB)
}

// encodeBody is the text of a body, as idempotency.Respond makes it; nil if there is none.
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
		panic(fmt.Sprintf("gormtest: the body of an expected response: %v", err))
	}
	return text
}

// encodeHeader is the text of a header, as idempotency.RespondRaw makes it: a header is stored even if it is empty.
func encodeHeader(header map[string][]string) []byte {
	if len(header) == 0 {
		return []byte("{}")
	}
	text, _ := json.Marshal(header) // texts always marshal
	return text
}
