package store

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"time"
)

// Key identifies an event. It is compared byte for byte, without trimming, case folding or normalization.
type Key struct {
	Source  string
	EventID string
}

func (k Key) String() string { return fmt.Sprintf("event %q of source %q", k.EventID, k.Source) }

// Response is a handler's response, as it is stored and replayed.
type Response struct {
	// Status is zero if the handler did not respond.
	Status int

	// Header is nil if the body implies it: a body without headers is JSON.
	Header map[string][]string

	Body []byte
}

// Row is the part of a key's row that a delivery needs.
type Row struct {
	Digest    []byte
	Response  Response
	ClaimedAt time.Time

	// Complete is false if completed_at is NULL: see ErrIncompleteKey. Other code may also have written such a row.
	Complete bool
}

// SettledDigestName is the name of the digest of a key that was stored without a handler. Its sum is zero. It must never change.
const SettledDigestName = "settled"

var settledDigest = append([]byte(SettledDigestName+":"), make([]byte, sha256.Size)...)

// IsSettled reports whether a row with this digest was stored without a handler.
func IsSettled(digest []byte) bool { return bytes.Equal(digest, settledDigest) }

// Record is a key's whole row. Nil fields are NULL columns.
type Record struct {
	Digest      []byte
	Status      *int16
	Header      json.RawMessage
	Body        []byte
	ClaimedAt   time.Time
	CompletedAt *time.Time
	ExpiresAt   *time.Time
}
