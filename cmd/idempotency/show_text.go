package main

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// printEventTable prints one row for each event.
func printEventTable(out io.Writer, columns int, events []eventRecord) {
	rows := [][]string{keyTableHeader}
	for _, event := range events {
		if event.row == nil {
			rows = append(rows, []string{"", sanitize.Line(event.key.Source), sanitize.Line(event.key.EventID), event.state()})
			continue
		}
		rows = append(rows, keyRow(store.KeySummary{
			Key:        event.key,
			ClaimedAt:  event.row.ClaimedAt.UTC(),
			Complete:   event.row.CompletedAt != nil,
			Status:     event.row.ResponseStatus,
			BodyPrefix: event.row.ResponseRaw,
		}))
	}
	printRows(out, columns, rows)
}

// printKey prints the details of a committed key, followed by its response body.
func printKey(out io.Writer, key *idempotency.IdempotencyKey, d *description) error {
	scheme := strings.TrimPrefix(d.Digest.Scheme+":", idempotency.SHA256().Name+":")
	lines := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(lines, "event\t%q of source %q\n", key.EventID, key.Source)
	fmt.Fprintf(lines, "claimed\t%s, %s\n", key.ClaimedAt.UTC().Format(time.RFC3339), humanize.Time(key.ClaimedAt))
	if d.SweptAfter != nil {
		fmt.Fprintf(lines, "expires\t%s\n", d.SweptAfter.Format(time.RFC3339))
	}
	fmt.Fprintf(lines, "digest\t%s%s\n", printable([]byte(scheme)), d.Digest.Sum)
	if d.PayloadMatches != nil {
		comparison := "does not match the stored digest"
		if *d.PayloadMatches {
			comparison = "matches the stored digest"
		}
		fmt.Fprintf(lines, "--body\t%s\n", comparison)
	}
	fmt.Fprintf(lines, "response\t%s\n", responseLine(key))
	if key.ResponseHeader != nil {
		fmt.Fprintf(lines, "header\t%s\n", printable(key.ResponseHeader))
	}
	if d.Failure != nil {
		fmt.Fprintf(lines, "rejected\t%s\n", d.Failure)
	}
	if err := lines.Flush(); err != nil {
		return err
	}
	return printBody(out, key.ResponseRaw) // The body bypasses the tabwriter, which would change its tabs.
}

// responseLine describes what a duplicate of the event receives.
func responseLine(key *idempotency.IdempotencyKey) string {
	switch {
	case key.CompletedAt == nil:
		return "none: other code inserted this key and left it incomplete, so every delivery is rejected as in flight"
	case key.ResponseStatus == nil:
		return "none stored: duplicates receive 200 with no body"
	}
	status := int(*key.ResponseStatus)
	return fmt.Sprintf("%d %s, %s", status, http.StatusText(status), humanize.Bytes(uint64(len(key.ResponseRaw))))
}

// printBody prints a response body, indented if it is JSON.
func printBody(out io.Writer, body []byte) error {
	if len(body) == 0 {
		return nil
	}
	_, err := fmt.Fprintf(out, "\n%s\n", printable(sanitize.IndentJSON(body)))
	return err
}
