package postgres

import (
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
)

// How values travel, so that every driver and every setting of the session leaves them as they are.

// base64Bytes is a column of bytes or text that a statement returns by encoded or encodedText. NULL leaves it as it is.
type base64Bytes []byte

// Scan implements sql.Scanner.
func (b *base64Bytes) Scan(column any) error {
	var text sql.NullString
	if err := text.Scan(column); err != nil || !text.Valid {
		return err //nolint:wrapcheck // database/sql says which column it is
	}
	decoded, err := base64.StdEncoding.DecodeString(text.String)
	if err != nil {
		return fmt.Errorf("bytes in base64: %w", err)
	}
	*b = decoded
	return nil
}

// hexTime is a column with a time, as a statement returns it by instant: the microseconds since 2000, in hexadecimal
// digits.
type hexTime time.Time

// postgresEpoch is when PostgreSQL's times begin.
var postgresEpoch = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

// Scan implements sql.Scanner.
func (t *hexTime) Scan(column any) error {
	text, isString := column.(string)
	if !isString {
		text = fmt.Sprintf("%s", column) // some drivers give bytes
	}
	bits, err := strconv.ParseUint(text, 16, 64)
	if err != nil {
		return fmt.Errorf("a time in hexadecimal digits: %w", err)
	}
	micros := int64(bits) //nolint:gosec // of two's complement
	if micros == math.MaxInt64 || micros == math.MinInt64 {
		return errors.New("a time that is infinite")
	}
	*t = hexTime(time.Unix(postgresEpoch.Unix()+micros/1e6, micros%1e6*1e3).UTC())
	return nil
}

// For returns the statements for a key, and the two halves as these take them. An encoding that the session has set
// would make another key of one that is not ASCII, and the event would take effect again.
func (s *Statements) For(source, eventID string) (statements *Statements, sourceText, eventText string) {
	if isASCII(source) && isASCII(eventID) {
		return s, source, eventID
	}
	return s.escaped, canonjson.ASCII(source), canonjson.ASCII(eventID)
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r >= utf8.RuneSelf })
}
