package postgres

import (
	"database/sql"
	"encoding/base64"
	"errors"
	"fmt"
	"math"
	"strconv"
	"time"
)

// What the statements return means the same whatever a session has set. The server writes text in client_encoding, also
// in the binary format. And a driver that asks for text gets bytes as bytea_output has them, and times as DateStyle has
// them, of which pgx reads one form each.

func encodedBytes(column string) string { return "encode(" + column + ", 'base64')" }

func encodedText(column string) string { return encodedBytes("convert_to(" + column + ", 'UTF8')") }

// plainOrEncoded are two columns, one of which is NULL: to encode an answer of a megabyte takes longer than all the
// rest.
func plainOrEncoded(column string) string {
	return "CASE current_setting('bytea_output') WHEN 'hex' THEN " + column + " END,\n" +
		"CASE current_setting('bytea_output') WHEN 'escape' THEN " + encodedBytes(column) + " END"
}

func encodedTime(column string) string { return "encode(timestamptz_send(" + column + "), 'hex')" }

// base64Bytes is a column of bytes or text that a statement returns by encoded or encodedText. NULL leaves it as it is.
type base64Bytes []byte

// Scan implements sql.Scanner.
func (b *base64Bytes) Scan(column any) error {
	var text sql.NullString
	if err := text.Scan(column); err != nil {
		return err //nolint:wrapcheck // database/sql adds the column's name.
	}
	if !text.Valid {
		return nil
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
