package main

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

const showHelp = `Show an event's state, its attempts and last error, and its stored response.
The state is processed, in flight, failed, pending or dead letter. The last two
belong to the inbox.

ID is the stored event ID, or the ID that the webhook provider or API client
uses. Without SOURCE, all sources are searched (see "idempotency help limits").
For some sources, the stored ID has more parts:

  github  DELIVERY_GUID HOOK_ID
  slack   EVENT_ID APP_ID
  http    METHOD PATH "OWNER" IDEMPOTENCY_KEY
  grpc    METHOD "CALLER" IDEMPOTENCY_KEY

If the ID arrived with different payloads, the others are listed under "also".
"ordering" has a message's ordering key, the message that it waits for, and how
many it holds back. If ID is an ordering key, show suggests the command that
lists its messages.

Only pending messages and dead letters have a payload. On a terminal, --payload
prints its URL, headers and first 64 KiB. A file or a pipe gets only the body,
byte for byte, including control characters; for several messages, add --json.

Exit codes:
  0  the event was processed, or --payload printed a payload
  1  it is in another state or was not found, or several stored IDs match
  2  the payload of --body does not match

An exact stored ID exits with 0 in every state if several sources have it, or
with --json: check "state".`

// showCommand is the state of the show command.
type showCommand struct {
	application

	// source is the value of --source NAME.
	source       string
	bodyFile     string
	showsPayload bool

	// toTerminal reports whether stdout is a terminal, and columns is its width.
	toTerminal bool
	columns    int

	// body is the content of bodyFile.
	body []byte
}

func newShow(stdout io.Writer) *cobra.Command {
	s := &showCommand{toTerminal: isTerminal(stdout), columns: terminalWidth(stdout)}
	return s.command()
}

func (s *showCommand) command() *cobra.Command {
	command := &cobra.Command{
		Use:   "show [SOURCE] ID",
		Short: "Show an event's state, last error and stored response",
		Long:  showHelp,
		Example: `  idempotency show evt_1Nv0FGQ9RKHgCVdK

  # Find a GitHub delivery by its GUID
  idempotency show github 72d3162e-cc78-11e3-81ab-4c9367dc0958

  # Save the payload of a dead letter
  idempotency show stripe evt_1Nv0FGQ9RKHgCVdK --payload > event.json

  # Check whether a payload would be rejected as a mismatch
  idempotency show stripe evt_1Nv0FGQ9RKHgCVdK --body event.json`,
		Args: s.checkArgs,
		RunE: s.withDB(s.run),
	}
	s.addFlags(command)
	s.addJSONFlag(command)
	s.addRetentionFlag(command, "compute the expiry time with this retention `AGE`")
	s.config.Sources = make(map[string]idempotency.SourceConfig)
	flags := command.Flags()
	flags.Func("source", "the source's `NAME`, or NAME=AGE to set its retention", s.setSource)
	markRepeatable(command, "source")
	flags.StringVar(&s.bodyFile, "body", "", "compare the payload in `FILE` (- for stdin)")
	flags.BoolVar(&s.showsPayload, "payload", false, "print the payload of a message in the inbox")
	return command
}

// setSource handles --source, which either selects a source as in list, or sets a retention as in sweep.
func (s *showCommand) setSource(text string) error {
	if strings.Contains(text, "=") {
		return s.setSourceRetention(text)
	}
	if s.source != "" && s.source != text {
		return errors.New("show accepts only one source")
	}
	s.source = text
	return nil
}

func (s *showCommand) checkArgs(command *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return errors.New("show requires an event ID, optionally preceded by its source")
	case s.showsPayload && s.bodyFile != "":
		return errors.New("--payload and --body cannot be combined: --payload prints a stored payload, and --body compares a file")
	}
	_, err := keyOfArgs(command, s.source, args)
	return err
}

// checkKeyArgs rejects a blank SOURCE or ID, which usually comes from an unset shell variable.
func checkKeyArgs(args []string) error {
	switch {
	case isBlank(args[len(args)-1]):
		return errors.New("the event ID is empty")
	case isBlank(args[0]):
		return errors.New("the source is empty")
	}
	return nil
}

func (s *showCommand) run(command *cobra.Command, args []string, db *gorm.DB) error {
	typed, _ := keyOfArgs(command, s.source, args) // checkArgs has reported any error.
	body, err := awaitPayload(command, s.bodyFile)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	s.body = body
	events, err := s.findExact(db, typed)
	if err != nil {
		return err
	}
	isTypedKey := func(sequence store.Sequence) bool { return sequence.OrderingKey == typed.EventID }
	nextStepsHaveKey := len(events) == 1 && slices.ContainsFunc(sequencesOf(events[0]), isTypedKey)
	printsData := len(events) > 0 && (s.json || s.showsPayload) // A script should not wait for a hint.
	if !nextStepsHaveKey && !printsData {
		defer s.suggestOrderingKey(command, typed)
	}
	if len(events) > 0 {
		err := s.showExact(command, events, typed)
		if !slices.ContainsFunc(events, triage.Record.IsCommitted) {
			s.suggestCommitted(command, db, typed)
		}
		return err
	}

	search, err := s.searchID(db, typed)
	if err != nil {
		return err
	}
	if len(search.matches) == 0 {
		return s.notFound(command, search)
	}
	gaps, err := s.searchGaps(command.Context(), search)
	if err != nil {
		return err
	}
	if len(search.matches) > 1 {
		s.printCommands(command, s.subcommand(), search.matches)
		printNotes(command, gaps...)
		return fmt.Errorf("the ID %q matches several events: run one of the commands above", search.wanted.EventID)
	}
	match := search.matches[0]
	err = s.showEvent(command, match)
	printNotes(command, fmt.Sprintf("The ID %q is stored as %v.", typed.EventID, match.Key))
	printNotes(command, gaps...)
	if err != nil || s.showsPayload {
		return err
	}
	return requireCommitted(match)
}

// subcommand returns the words that repeat this command for another key.
func (s *showCommand) subcommand() string {
	if s.showsPayload {
		return "show --payload"
	}
	return "show"
}

// suggestCommitted prints the committed events whose provider's ID is the one that the user typed. An event can fail
// under that ID, and be processed later under a composite one.
func (s *showCommand) suggestCommitted(command *cobra.Command, db *gorm.DB, typed store.Key) {
	search, err := s.searchID(db, typed)
	if err != nil {
		printNotes(command, "The search for other keys with this ID failed: "+err.Error())
		return
	}
	if committed := search.committedMatches(); len(committed) > 0 {
		printNotes(command, "This ID was also processed under another key, which may be the same event:")
		s.printCommands(command, "show", committed)
	}
}

// showExact prints the events whose stored ID is the one that the user typed.
func (s *showCommand) showExact(command *cobra.Command, events []triage.Record, typed store.Key) error {
	limitNote, err := s.sourceLimitNote(command.Context(), typed.Source)
	if err != nil {
		return err
	}
	defer printNotes(command, limitNote)
	if len(events) > 1 && s.showsPayload {
		s.printCommands(command, s.subcommand(), events)
		return errors.New("several sources have an event with this ID: run one of the commands above")
	}
	if len(events) > 1 && !s.json {
		printEventTable(command.OutOrStdout(), s.columns, events)
		printNotes(command, "Several sources have an event with this ID. To see one, run: idempotency show SOURCE ID")
		if s.bodyFile != "" {
			printNotes(command, "--body was not compared, because it needs a single event.")
		}
		return nil
	}
	for _, event := range events {
		if err := s.showEvent(command, event); err != nil {
			return err
		}
	}
	return nil
}

// showEvent prints one event, and compares its digest with --body. An event without a committed key is an error, except
// in plain JSON output, which has its state.
func (s *showCommand) showEvent(command *cobra.Command, event triage.Record) error {
	if len(event.Messages) == triage.MaxMessagesOfEvent {
		defer printNotes(command, fmt.Sprintf("Only %d of this event's messages were read. It may have more.", triage.MaxMessagesOfEvent))
	}
	if s.showsPayload {
		return s.showPayloads(command, event)
	}
	d := s.describe(event)
	if s.bodyFile != "" && event.IsCommitted() {
		return s.showComparison(command, event, d)
	}
	if err := s.printEvent(command, event, d); err != nil {
		return err
	}
	switch {
	case s.bodyFile != "":
		printNotes(command, "--body was not compared, because the event has no stored key.")
	case s.json:
		return nil
	}
	return requireCommitted(event)
}

func (s *showCommand) showComparison(command *cobra.Command, event triage.Record, d *description) error {
	comparison, err := comparePayload(d, s.body)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	d.PayloadMatches = &comparison.matches
	if err := s.printEvent(command, event, d); err != nil {
		return err
	}
	printNotes(command, comparison.note)
	return comparison.err
}

func (s *showCommand) printEvent(command *cobra.Command, event triage.Record, d *description) error {
	hiddenMessages := s.hiddenMessagesNote(command.Context())
	defer printNotes(command, hiddenMessages)
	if s.json {
		if hiddenMessages == "" && d.Messages == nil {
			d.Messages = []inboxMessage{}
		}
		return printJSON(command.OutOrStdout(), d)
	}
	if err := printDetails(command.OutOrStdout(), s.columns, event, d); err != nil {
		return err
	}
	s.printNextSteps(command, event)
	return nil
}
