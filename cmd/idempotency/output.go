package main

import (
	"encoding/json"
	"io"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency/internal/canonjson"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

func printJSON(out io.Writer, result any) error {
	encoder := json.NewEncoder(out)
	encoder.SetIndent("", "  ")
	return encoder.Encode(result)
}

// printASCII prints JSON with all non-ASCII characters escaped, because providers control some of the strings and a
// terminal would interpret control characters in them.
func printASCII(out io.Writer, result any) error {
	return printJSON(out, json.RawMessage(canonjson.ASCII(result)))
}

// quantity returns a count with its noun, such as "1 key" or "1,200 keys". The noun must have a regular plural.
func quantity(count int64, noun string) string {
	if count != 1 {
		noun += "s"
	}
	return humanize.Comma(count) + " " + noun
}

func printable(text []byte) string { return sanitize.Text(string(text)) }

func formatTime(at time.Time) string { return at.Format("2006-01-02 15:04:05Z") }
