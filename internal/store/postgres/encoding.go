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

// Statements return their columns in encodings that do not depend on the session's settings. The server converts text
// to client_encoding, even in the binary format. A driver that requests the text format gets bytes according to
// bytea_output and times according to DateStyle, and pgx parses only one form of each.

func encodedBytes(column string) string { return "encode(" + column + ", 'base64')" }

func encodedText(column string) string { return encodedBytes("convert_to(" + column + ", 'UTF8')") }

// plainOrEncoded returns two columns, one of which is NULL. It avoids base64 where it can, because encoding a response
// of a megabyte takes longer than the rest of the statement.
func plainOrEncoded(column string) string {
	return "CASE current_setting('bytea_output') WHEN 'hex' THEN " + column + " END,\n" +
		"CASE current_setting('bytea_output') WHEN 'escape' THEN " + encodedBytes(column) + " END"
}

func encodedTime(column string) string { return "encode(timestamptz_send(" + column + "), 'hex')" }

// base64Bytes scans the result of encodedBytes or encodedText. NULL leaves it unchanged.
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
		return fmt.Errorf("decode base64 column: %w", err)
	}
	*b = decoded
	return nil
}

// hexTime scans the result of encodedTime: the microseconds since postgresEpoch, in hexadecimal.
type hexTime time.Time

// postgresEpoch is the origin of PostgreSQL's binary timestamps.
var postgresEpoch = time.Date(2000, time.January, 1, 0, 0, 0, 0, time.UTC)

// Scan implements sql.Scanner.
func (t *hexTime) Scan(column any) error {
	text, isString := column.(string)
	if !isString {
		text = fmt.Sprintf("%s", column) // Some drivers return bytes.
	}
	bits, err := strconv.ParseUint(text, 16, 64)
	if err != nil {
		return fmt.Errorf("decode timestamp column: %w", err)
	}
	micros := int64(bits) //nolint:gosec // The value is in two's complement.
	if micros == math.MaxInt64 || micros == math.MinInt64 {
		return errors.New("timestamp is infinite")
	}
	*t = hexTime(time.Unix(postgresEpoch.Unix()+micros/1e6, micros%1e6*1e3).UTC())
	return nil
}
