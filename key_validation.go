package idempotency

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Limits of a key, in bytes and not in characters: a row of the primary key's index holds 2,704 bytes.
const (
	maxSourceBytes  = 255
	maxEventIDBytes = 1024
)

const byteOrderMark = '\ufeff'

// validateKey refuses, before any SQL, what the table cannot hold: PostgreSQL's text has no NUL and no invalid UTF-8,
// and its index refuses a long key only if it does not compress well. It also refuses what only a slip can put into an
// id: the line break or byte-order mark of a file or header that was not parsed, which would make two keys of one.
func validateKey(key store.Key) error {
	if err := validateSource(key.Source); err != nil {
		return err
	}
	return validateEventID(key.EventID)
}

func validateSource(source string) error {
	if reason := keyPartProblem(source, maxSourceBytes); reason != "" {
		return &InvalidKeyError{Field: "source", Reason: reason}
	}
	return nil
}

func validateEventID(id string) error {
	if reason := keyPartProblem(id, maxEventIDBytes); reason != "" {
		return &InvalidKeyError{Field: "event id", Reason: reason}
	}
	return nil
}

func keyPartProblem(text string, limit int) string {
	switch {
	case text == "":
		return "is empty"
	case len(text) > limit:
		return fmt.Sprintf("has %d bytes, and at most %d are allowed", len(text), limit)
	case !utf8.ValidString(text):
		return "is not valid UTF-8"
	case strings.ContainsFunc(text, unicode.IsControl):
		return "contains a control character, such as a line break or NUL"
	case strings.ContainsRune(text, byteOrderMark):
		return "contains a byte-order mark"
	}
	return ""
}
