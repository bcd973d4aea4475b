// Package endpointkey has the marks with which a webhook endpoint identifies itself in its keys.
//
// The package imports only the standard library.
package endpointkey

import (
	"bytes"
	"encoding/base64"
	"errors"
	"slices"
)

// ErrForeignEvent means that a worker has none of the secrets of the endpoint that stored an event.
var ErrForeignEvent = errors.New("an endpoint with other secrets has received the event, so this handler has not run; " +
	"if it does the same work, or the secret was replaced, set Sender.ShareKeys; otherwise give each endpoint its own Sender.Source")

// MarkBytes is the length of a mark.
const MarkBytes = 6

// Marks are the concatenated fingerprints of an endpoint, the most important first. Two deliveries come from the same
// endpoint if they share one. Empty marks stand for an unknown endpoint.
type Marks []byte

// ParseMarks reverses [Marks.String], and reports whether text is valid.
func ParseMarks(text string) (Marks, bool) {
	marks, err := base64.RawURLEncoding.DecodeString(text)
	return marks, err == nil && len(marks)%MarkBytes == 0
}

func (m Marks) String() string { return base64.RawURLEncoding.EncodeToString(m) }

// Differ reports whether both endpoints are known, and are not the same.
func (m Marks) Differ(other Marks) bool {
	for mark := range slices.Chunk(m, MarkBytes) {
		for otherMark := range slices.Chunk(other, MarkBytes) {
			if bytes.Equal(mark, otherMark) {
				return false
			}
		}
	}
	return len(m) > 0 && len(other) > 0
}

// In the column payload_digest, marks precede the digest, as in "endpoint[bWFyayAx]:" and 32 bytes of SHA-256.
const (
	storedPrefix = "endpoint["
	storedSuffix = "]:"

	// maxStoredMarks leaves room for the longest digest in the 1,100 bytes of MySQL's column. Omitting a mark can only make a
	// duplicate fail.
	maxStoredMarks = 4
)

// Before returns the value of the column payload_digest for the first marks and a digest.
func (m Marks) Before(digest []byte) []byte {
	if len(m) == 0 {
		return digest
	}
	first := m[:min(len(m), maxStoredMarks*MarkBytes)]
	return append([]byte(storedPrefix+first.String()+storedSuffix), digest...)
}

// CutMarks reverses [Marks.Before].
func CutMarks(stored []byte) (marks Marks, digest []byte) {
	rest, hasPrefix := bytes.CutPrefix(stored, []byte(storedPrefix))
	if !hasPrefix {
		return nil, stored
	}
	text, digest, hasSuffix := bytes.Cut(rest, []byte(storedSuffix))
	marks, valid := ParseMarks(string(text))
	if !hasSuffix || !valid {
		return nil, stored
	}
	return marks, digest
}
