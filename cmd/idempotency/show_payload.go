package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/gorm-idempotency/idempotency/internal/operator/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
)

// messagePayload is the content of a message, in the JSON output of show --payload.
type messagePayload struct {
	// URL and ProviderID are empty unless the message is a webhook.
	URL        string      `json:"url"`
	ProviderID string      `json:"provider_id"`
	Header     http.Header `json:"header"`

	Bytes int             `json:"bytes"`
	JSON  json.RawMessage `json:"json"` // the body, if it is valid JSON
	Raw   []byte          `json:"raw"`  // the body, encoded as base64
}

// showPayloads is showEvent with --payload. It succeeds if it prints a payload, whatever the event's state.
func (s *showCommand) showPayloads(command *cobra.Command, event triage.Record) error {
	ctx := command.Context()
	out := command.OutOrStdout()
	if len(event.Messages) == 0 {
		return s.noPayloadError(ctx, event)
	}
	printsExactBytes := !s.json && !s.toTerminal
	if printsExactBytes && len(event.Messages) > 1 {
		return fmt.Errorf("%v has %d messages, so there is no single payload to write: add --json, and decode the one that you need from %q",
			event.Key, len(event.Messages), ".messages[].payload.raw")
	}

	d := s.describe(event)
	for i, message := range event.Messages {
		payload, err := s.loadPayload(ctx, message)
		if err != nil {
			return err
		}
		d.Messages[i].Payload = payload
	}
	switch {
	case s.json:
		for _, message := range d.Messages {
			message.Payload.JSON = bodyAsJSON(message.Payload.Raw)
		}
		return printJSON(out, d)
	case printsExactBytes:
		_, err := out.Write(d.Messages[0].Payload.Raw)
		return err
	}
	if err := printDetails(out, s.columns, event, d); err != nil {
		return err
	}
	for _, message := range d.Messages {
		s.printPayload(command, message)
	}
	s.printNextSteps(command, event)
	return nil
}

func (s *showCommand) noPayloadError(ctx context.Context, event triage.Record) error {
	if problem := s.inboxProblem(ctx); problem != "" {
		return errors.New("the payload cannot be shown, because " + problem)
	}
	return fmt.Errorf("no payload is stored: %v %s. Only package inbox stores payloads, until their events are processed or discarded",
		event.Key, describeOutcome(event))
}

func (s *showCommand) loadPayload(ctx context.Context, message triage.Event) (*messagePayload, error) {
	stored, err := s.triage.Payload(ctx, message)
	switch {
	case err != nil:
		return nil, err
	case stored == nil:
		return nil, fmt.Errorf("a message of %v has just been processed or discarded: run the command again", message.Key)
	}
	payload := &messagePayload{
		URL:        stored.URL,
		ProviderID: stored.ProviderID,
		Header:     http.Header{},
		Bytes:      len(stored.Body),
		Raw:        []byte{},
	}
	maps.Copy(payload.Header, stored.Header)
	if stored.Body != nil {
		payload.Raw = stored.Body
	}
	return payload, nil
}

// maxDisplayedPayload is how many bytes of a body are printed to a terminal. A message can have 32 MiB.
const maxDisplayedPayload = 64 << 10

// printPayload prints a message's payload as text that is safe for a terminal.
func (s *showCommand) printPayload(command *cobra.Command, message inboxMessage) {
	out := command.OutOrStdout()
	payload := message.Payload
	var header []string
	for _, name := range slices.Sorted(maps.Keys(payload.Header)) {
		for _, value := range payload.Header[name] {
			header = append(header, sanitize.Line(name+": "+value))
		}
	}
	fmt.Fprintln(out)
	printFields(out, s.columns, []field{
		{name: "payload", value: humanize.Bytes(uint64(len(payload.Raw))) + ", received at " + message.ReceivedAt.Format(time.RFC3339)},
		{name: "url", value: sanitize.Line(payload.URL)},
		{name: "header", value: strings.Join(header, "\n")},
	})
	_ = printBody(out, payload.Raw[:min(payload.Bytes, maxDisplayedPayload)]) // The writer retains the error, and run reports it.
	if payload.Bytes > maxDisplayedPayload {
		printNotes(command, "Only the first "+humanize.IBytes(maxDisplayedPayload)+" are shown. For the whole payload, redirect the output to a file.")
	}
}
