package main

import (
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

// failedEvent is an element of the JSON output of list --failed.
type failedEvent struct {
	Source  string   `json:"source"`
	EventID string   `json:"event_id"`
	Failure *failure `json:"failure"`
}

func printFailuresJSON(out io.Writer, failures []store.Failure) error {
	events := []failedEvent{}
	for _, f := range failures {
		events = append(events, failedEvent{Source: f.Key.Source, EventID: f.Key.EventID, Failure: describeFailure(f)})
	}
	return printASCII(out, events)
}

// printFailureTable puts the count in the first column, so that the last one can start with the cause.
func printFailureTable(out io.Writer, columns int, failures []store.Failure) {
	const firstColumn = "%-20s  %5v"
	rows := [][]string{{fmt.Sprintf(firstColumn, "last failure", "count"), "source", "event", "last error"}}
	for _, f := range failures {
		timeAndCount := fmt.Sprintf(firstColumn, formatTime(f.Last), f.Times)
		rows = append(rows, []string{timeAndCount, sanitize.Line(f.Key.Source), sanitize.Line(f.Key.EventID), displayReason(f.Reason)})
	}
	if len(rows) > 1 {
		printRows(out, columns, rows)
	}
}

// listedKey is an element of the JSON output of list.
type listedKey struct {
	Source    string          `json:"source"`
	EventID   string          `json:"event_id"`
	ClaimedAt time.Time       `json:"claimed_at"`
	Response  *listedResponse `json:"answer"` // null if the handler did not store one.
}

type listedResponse struct {
	Status int16 `json:"status"`
	Bytes  int64 `json:"bytes"`
}

func printKeysJSON(out io.Writer, keys []store.KeySummary) error {
	listed := []listedKey{}
	for _, key := range keys {
		l := listedKey{Source: key.Key.Source, EventID: key.Key.EventID, ClaimedAt: key.ClaimedAt}
		if key.Status != nil {
			l.Response = &listedResponse{Status: *key.Status, Bytes: key.BodySize}
		}
		listed = append(listed, l)
	}
	return printASCII(out, listed)
}

func printKeyTable(out io.Writer, columns int, keys []store.KeySummary) {
	rows := [][]string{keyTableHeader}
	for _, key := range keys {
		rows = append(rows, keyRow(key))
	}
	if len(rows) > 1 {
		printRows(out, columns, rows)
	}
}

var keyTableHeader = []string{"claimed", "source", "event", "response"}

func keyRow(key store.KeySummary) []string {
	return []string{formatTime(key.ClaimedAt), sanitize.Line(key.Key.Source), sanitize.Line(key.Key.EventID), summarizeResponse(key)}
}

// summarizeResponse returns the status of a key's response and the start of its body.
func summarizeResponse(key store.KeySummary) string {
	const maxBodyBytes = 240
	switch {
	case !key.Complete:
		return "none (incomplete key)"
	case key.Status == nil:
		return "200, no body"
	case len(key.BodyPrefix) == 0:
		return fmt.Sprintf("%d %s", *key.Status, http.StatusText(int(*key.Status)))
	}
	body := key.BodyPrefix[:min(len(key.BodyPrefix), maxBodyBytes)]
	return fmt.Sprintf("%d %s", *key.Status, sanitize.Line(string(body)))
}
