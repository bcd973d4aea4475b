package main

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/jsonfile"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

const showHelp = `Show an event's status and its stored response.

ID is the stored event ID, or the ID that the webhook provider or API client
uses. For some sources, the stored ID has more parts:

  github  DELIVERY_GUID HOOK_ID
  slack   EVENT_ID APP_ID
  http    METHOD PATH "OWNER" IDEMPOTENCY_KEY
  grpc    METHOD "CALLER" IDEMPOTENCY_KEY

If one stored ID matches, show prints that event. If several match, it prints
the command for each and exits with status 1.

Without SOURCE, all sources are searched. If several have exactly this ID, show
lists them, or with --json prints one object for each.

The exit status is 0 if the event was processed, and 1 if it was not found, is
in flight or has failed. With --json and an exact stored ID, the last two cases
also exit with status 0: check whether "claimed_at" is null. With --body, the
status is 2 if the payload does not match.`

// showCommand is the state of the show command.
type showCommand struct {
	application

	// source is the value of --source NAME.
	source   string
	bodyFile string

	// columns is the width of the terminal.
	columns int

	// payload is the content of bodyFile.
	payload []byte
}

func newShow(stdout io.Writer) *cobra.Command {
	s := &showCommand{columns: terminalWidth(stdout)}
	command := &cobra.Command{
		Use:   "show [SOURCE] ID",
		Short: "Show an event's status and stored response",
		Long:  showHelp,
		Example: `  idempotency show evt_1Nv0FGQ9RKHgCVdK

  # find a GitHub delivery by its GUID
  idempotency show github 72d3162e-cc78-11e3-81ab-4c9367dc0958

  # check whether a payload would be rejected as a mismatch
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
	flags.StringVar(&s.bodyFile, "body", "", "compare the payload in `FILE` (- for stdin)")
	return command
}

// setSource handles --source, which either selects a source as in list, or sets a retention as in sweep.
func (s *showCommand) setSource(text string) error {
	if strings.Contains(text, "=") {
		name, source, err := parseSource(text)
		s.config.Sources[name] = source
		return err
	}
	switch {
	case text == "":
		return errors.New("the source is empty")
	case s.source != "" && s.source != text:
		return errors.New("show accepts only one source")
	}
	s.source = text
	return nil
}

func (s *showCommand) checkArgs(_ *cobra.Command, args []string) error {
	switch {
	case len(args) == 0:
		return errors.New("show requires an event ID, optionally preceded by its source")
	case len(args) > 2:
		return fmt.Errorf("show accepts [SOURCE] ID, but got %d arguments: quote an ID that contains spaces", len(args))
	case len(args) == 2 && s.source != "" && s.source != args[0]:
		return fmt.Errorf("the source is given twice, as %q and %q: quote an ID that contains spaces", s.source, args[0])
	}
	return checkKeyArgs(args)
}

// checkKeyArgs rejects a blank SOURCE or ID, which usually comes from an unset shell variable.
func checkKeyArgs(args []string) error {
	switch {
	case sanitize.Trim(args[len(args)-1]) == "":
		return errors.New("the event ID is empty")
	case sanitize.Trim(args[0]) == "":
		return errors.New("the source is empty")
	}
	return nil
}

func (s *showCommand) run(command *cobra.Command, args []string, db *gorm.DB) error {
	typed := store.Key{Source: s.source, EventID: args[len(args)-1]}
	if len(args) == 2 {
		typed.Source = args[0]
	}
	payload, err := readPayload(command.InOrStdin(), s.bodyFile)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	s.payload = payload
	events, err := s.findExact(db, typed)
	if err != nil {
		return err
	}
	if len(events) > 0 {
		err := s.showExact(command, events, typed)
		if !slices.ContainsFunc(events, eventRecord.isCommitted) {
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
		s.printCommands(command, "show", search.matches)
		printNotes(command, gaps...)
		return fmt.Errorf("the ID %q matches several events: run one of the commands above", search.wanted.EventID)
	}
	match := search.matches[0]
	err = s.showEvent(command, match)
	printNotes(command, fmt.Sprintf("The ID %q is stored as %v.", typed.EventID, match.key))
	printNotes(command, gaps...)
	if err != nil {
		return err
	}
	return match.requireCommitted()
}

// suggestCommitted prints the committed events whose provider's ID is the one that the user typed. An event can fail
// under that ID, and be processed later under a composite one.
func (s *showCommand) suggestCommitted(command *cobra.Command, db *gorm.DB, typed store.Key) {
	search, err := s.searchID(db, typed)
	if err != nil {
		printNotes(command, "The search for other keys with this ID failed: "+err.Error())
		return
	}
	var committed []eventRecord
	for _, match := range search.matches {
		if match.isCommitted() {
			committed = append(committed, match)
		}
	}
	if len(committed) > 0 {
		printNotes(command, "This ID was also processed under another key, which may be the same event:")
		s.printCommands(command, "show", committed)
	}
}

// showExact prints the events whose stored ID is the one that the user typed.
func (s *showCommand) showExact(command *cobra.Command, events []eventRecord, typed store.Key) error {
	limitNote, err := s.sourceLimitNote(command.Context(), typed.Source)
	if err != nil {
		return err
	}
	defer printNotes(command, limitNote)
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
// in plain JSON output, where scripts rely on exit status 0.
func (s *showCommand) showEvent(command *cobra.Command, event eventRecord) error {
	d := s.describe(event)
	switch {
	case event.row == nil && s.json && s.bodyFile == "":
		return d.print(command.OutOrStdout())
	case event.row == nil:
		return event.requireCommitted()
	case s.bodyFile == "":
		return s.printEvent(command.OutOrStdout(), event, d)
	}

	comparison, err := comparePayload(d, s.payload)
	if err != nil {
		return fmt.Errorf("--body: %w", err)
	}
	d.PayloadMatches = &comparison.matches
	if err := s.printEvent(command.OutOrStdout(), event, d); err != nil {
		return err
	}
	printNotes(command, comparison.note)
	return comparison.err
}

func (s *showCommand) printEvent(out io.Writer, event eventRecord, d *description) error {
	if s.json {
		return d.print(out)
	}
	return printKey(out, event.row, d)
}

// description is the JSON output of show and forget.
type description struct {
	Source  string `json:"source"`
	EventID string `json:"event_id"`
	// ClaimedAt is null if the key is not committed, because the event is in flight or has failed.
	ClaimedAt   *time.Time `json:"claimed_at"`
	CompletedAt *time.Time `json:"completed_at"`
	// SweptAfter is null for a key without a stored expiry time, unless --retention is set.
	SweptAfter *time.Time `json:"swept_after"`
	Digest     *digest    `json:"digest"`
	// Response is null if the handler did not store one.
	Response *storedResponse `json:"answer"`
	Holder   *holder         `json:"holder"`
	// PayloadMatches is null without --body.
	PayloadMatches *bool `json:"payload_matches"`
	// Failure is null if no delivery has failed since the event was processed.
	Failure *failure `json:"failure"`
}

// holder is the transaction that holds a key. It is an empty object if the database cannot identify the transaction.
type holder struct{ *holderBackend }

type holderBackend struct {
	PID         int     `json:"pid"`
	User        string  `json:"user"`
	Application string  `json:"application"`
	State       string  `json:"state"`
	Since       *string `json:"since"` // null if the role lacks the privilege to see it
	Prepared    string  `json:"prepared"`
}

func describeHolder(h *store.Holder) *holder {
	b := h.Backend
	if b == nil {
		return &holder{}
	}
	backend := &holderBackend{PID: b.PID, User: b.User, Application: b.Application, State: b.State, Prepared: b.PreparedID}
	if !b.TxStart.IsZero() {
		since := b.TxStart.UTC().Format("2006-01-02T15:04:05.000000Z")
		backend.Since = &since
	}
	return &holder{holderBackend: backend}
}

// failure summarizes an event's failed deliveries.
type failure struct {
	Times   int64     `json:"times"`
	FirstAt time.Time `json:"first_at"`
	LastAt  time.Time `json:"last_at"`
	Reason  string    `json:"reason"` // of the latest failure
}

func describeFailure(f store.Failure) *failure {
	return &failure{Times: f.Times, FirstAt: f.First, LastAt: f.Last, Reason: f.Reason}
}

func (f *failure) String() string {
	if f.Times == 1 {
		return "at " + formatTime(f.LastAt) + ": " + displayReason(f.Reason)
	}
	return fmt.Sprintf("%d times since %s, most recently at %s: %s",
		f.Times, formatTime(f.FirstAt), formatTime(f.LastAt), displayReason(f.Reason))
}

// displayReason formats a stored failure reason with its cause first, because a narrow terminal cuts off the end.
func displayReason(reason string) string {
	if reason == store.MismatchReason {
		return "event ID reused with a different payload"
	}
	// Earlier versions stored the second prefix.
	for _, prefix := range []string{"database error: ", "the database refused a statement: "} {
		if cause, ok := strings.CutPrefix(reason, prefix); ok {
			return sanitize.Line(cause) + " (database error)"
		}
	}
	return sanitize.Line(reason)
}

type digest struct {
	Scheme string `json:"scheme"`
	Sum    string `json:"sum"` // hexadecimal
}

type storedResponse struct {
	Status int16           `json:"status"`
	Header json.RawMessage `json:"header"`
	Bytes  int             `json:"bytes"`
	JSON   json.RawMessage `json:"json"` // the body, if it is valid JSON
	Raw    []byte          `json:"raw"`  // the body, encoded as base64
}

func (a *application) describe(event eventRecord) *description {
	d := &description{Source: event.key.Source, EventID: event.key.EventID, Failure: event.failure}
	if event.holder != nil {
		d.Holder = describeHolder(event.holder)
	}
	key := event.row
	if key == nil {
		return d
	}
	d.ClaimedAt = utc(key.ClaimedAt)
	if key.CompletedAt != nil {
		d.CompletedAt = utc(*key.CompletedAt)
	}
	if key.ExpiresAt != nil {
		d.SweptAfter = utc(*key.ExpiresAt)
	}
	retention := a.retentionOf(key.Source)
	if retention > 0 {
		expiry := key.ClaimedAt.Add(retention)
		if d.SweptAfter == nil || expiry.After(*d.SweptAfter) {
			d.SweptAfter = utc(expiry)
		}
	}
	d.Digest = describeDigest(key.PayloadDigest)
	d.Response = describeResponse(key)
	return d
}

func utc(at time.Time) *time.Time {
	at = at.UTC()
	return &at
}

// describeDigest splits a stored digest into its optional "scheme:" prefix and its sum.
func describeDigest(stored []byte) *digest {
	prefixLen := max(0, len(stored)-sha256.Size)
	scheme := strings.TrimSuffix(string(stored[:prefixLen]), ":")
	return &digest{Scheme: cmp.Or(scheme, idempotency.SHA256().Name), Sum: hex.EncodeToString(stored[prefixLen:])}
}

// describeResponse returns the key's stored response, or nil if it has none.
func describeResponse(key *idempotency.IdempotencyKey) *storedResponse {
	if key.ResponseStatus == nil {
		return nil
	}
	r := &storedResponse{Status: *key.ResponseStatus, Header: key.ResponseHeader, Bytes: len(key.ResponseRaw), Raw: key.ResponseRaw}
	if r.Header == nil {
		r.Header = json.RawMessage(`{"Content-Type":["application/json"]}`)
	}
	if utf8.Valid(key.ResponseRaw) && json.Valid(key.ResponseRaw) {
		r.JSON = key.ResponseRaw
	}
	return r
}

func (d *description) print(out io.Writer) error { return printJSON(out, d) }

// queryScheme precedes the name of a digest from [idempotency.Digest.WithQuery].
const queryScheme = "query+"

// payloadComparison is the result of comparing a file with a stored digest.
type payloadComparison struct {
	matches bool

	// note qualifies the result. It may be empty.
	note string

	// err explains a mismatch, and wraps [idempotency.ErrDigestMismatch].
	err error
}

// comparePayload compares a file's content with the digest of a committed key. It returns an error if it cannot compute
// that digest.
func comparePayload(d *description, payload []byte) (payloadComparison, error) {
	builtin, ok := builtinDigest(d.Digest.Scheme)
	if !ok {
		return payloadComparison{}, fmt.Errorf("the key uses the digest %.64q, which only the application can compute", d.Digest.Scheme)
	}
	hasSum := func(payload []byte) bool {
		sum := builtin.Sum(payload)
		return hex.EncodeToString(sum[:]) == d.Digest.Sum
	}
	// The payload of an API request is its query, a line break and its body. The file may omit an empty query.
	includesQuery := d.Source == httpSource || strings.HasPrefix(d.Digest.Scheme, queryScheme)
	matches := func(body []byte) bool {
		return hasSum(body) || includesQuery && hasSum(slices.Concat([]byte("\n"), body))
	}

	if matches(payload) {
		return payloadComparison{matches: true}, nil
	}
	body, encodingErr := jsonfile.StripBOM(payload)
	if encodingErr == nil && matches(body) {
		return payloadComparison{matches: true, note: "The file's byte-order mark was ignored."}, nil
	}

	var cause error
	switch {
	case isJSONScheme(d.Digest.Scheme):
		_, cause = jsonfile.Clean(payload)
	case encodingErr != nil:
		cause = encodingErr
	case matches(bytes.TrimRight(body, "\r\n")):
		cause = errors.New("the file differs from the original payload only in its trailing line break")
	}
	if cause != nil {
		return payloadComparison{err: store.Mark(fmt.Errorf("--body: %w", cause), idempotency.ErrDigestMismatch)}, nil
	}
	mismatch := payloadComparison{
		err: &idempotency.DigestMismatchError{Source: d.Source, EventID: d.EventID, Scheme: d.Digest.Scheme, ClaimedAt: *d.ClaimedAt},
	}
	if includesQuery {
		mismatch.note = "The digest includes the query string. If the request had one, put it on the first line of the file."
	}
	return mismatch, nil
}

func isJSONScheme(scheme string) bool { return strings.HasPrefix(scheme, "json") }

// builtinDigest returns the library's digest with the given scheme name, if there is one.
func builtinDigest(scheme string) (idempotency.Digest, bool) {
	if bodyScheme, ok := strings.CutPrefix(scheme, queryScheme); ok {
		builtin, ok := builtinDigest(bodyScheme)
		return builtin.WithQuery(), ok
	}
	builtin := idempotency.SHA256()
	var ignored []string
	switch {
	case scheme == idempotency.FormDigest().Name:
		builtin = idempotency.FormDigest()
	case isJSONScheme(scheme) && json.Unmarshal([]byte(strings.TrimPrefix(scheme, "json")), &ignored) == nil:
		builtin = idempotency.JSONDigest(ignored...)
	}
	return builtin, builtin.Name == scheme && builtin.Sum != nil
}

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
