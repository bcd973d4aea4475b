package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/operator/triage"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// selectionHelp is the part of the help that retry, cancel and discard share.
const selectionHelp = `For selections and their confirmation, see "idempotency help filters".`

// eventTime names the time of an event to which --since and --until apply.
type eventTime string

const (
	lastFailure eventTime = "last failure"
	receipt     eventTime = "receipt time"
)

// criteria holds the flags by which list, retry, cancel and discard select events.
type criteria struct {
	source      string
	orderingKey string
	since       period
	until       period
	errorText   string
}

// toSelection returns a selection without Kinds.
func (c criteria) toSelection() triage.Selection {
	return triage.Selection{Source: c.source, OrderingKey: c.orderingKey, Since: c.since.start, Until: c.until.end, ErrorContains: c.errorText}
}

func (c criteria) hasPeriod() bool { return !c.since.start.IsZero() || !c.until.end.IsZero() }

func (c criteria) checkPeriod() error {
	if c.toSelection().HasEmptyPeriod() {
		return fmt.Errorf("--until (%s) must be later than --since (%s)", formatTime(c.until.start.UTC()), formatTime(c.since.start.UTC()))
	}
	return nil
}

// selector is what retry, cancel and discard share: the arguments that select events, and the count that precedes a change.
type selector struct {
	application
	criteria

	clock eventTime

	all    bool
	dryRun bool
	yes    bool

	// columns is the width of the terminal.
	columns int
}

// addSelectionFlags adds the shared flags to a command, and validates its arguments.
func (s *selector) addSelectionFlags(command *cobra.Command) {
	s.addFlags(command)
	s.addJSONFlag(command)
	flags := command.Flags()
	flags.StringVar(&s.source, "source", "", "select the events of the source `NAME`")
	addOrderingKeyFlag(command, &s.orderingKey, "select the messages with the ordering key `KEY`")
	addPeriodFlags(command, &s.since, &s.until, "select the events whose "+string(s.clock)+" is")
	flags.StringVar(&s.errorText, "error", "", "select the events whose last error contains `TEXT`, in any case")
	flags.BoolVar(&s.all, "all", false, "select every event, or every event of --source")
	flags.BoolVar(&s.dryRun, "dry-run", false, "print the count without changing anything")
	flags.BoolVarP(&s.yes, "yes", "y", false, "do not ask for confirmation")

	command.Args = s.checkSelection
	command.PreRun = func(*cobra.Command, []string) {
		if !s.dryRun {
			s.access = connect.ReadWrite
		}
	}
}

// checkSelection requires either an event or a selection.
func (s *selector) checkSelection(command *cobra.Command, args []string) error {
	hasFilter := s.orderingKey != "" || s.errorText != "" || s.hasPeriod()
	hasSelection := s.all || s.source != "" || hasFilter
	isUnattended := s.yes && !s.dryRun
	switch {
	case len(args) == 0 && !hasSelection:
		return fmt.Errorf("%s requires an event, as [SOURCE] ID, or a selection: --source, --ordering-key, --since, --until, --error or --all", command.Name())
	case len(args) > 0 && s.all:
		return fmt.Errorf("%s accepts an event or a selection, but got both %q and --all: remove one of them", command.Name(), args[0])
	case len(args) > 0 && hasFilter:
		return fmt.Errorf("%[1]s accepts an event or a selection, but got both %[2]q and a selection: "+
			`quote a value that contains spaces, or specify one event as in "idempotency %[1]s SOURCE ID"`, command.Name(), args[0])
	case len(args) > 0:
		_, err := keyOfArgs(command, s.source, args)
		return err
	case isUnattended && !s.all && !hasFilter: // This is what remains of "--source shop $UNSET --yes".
		return fmt.Errorf("nothing was changed, because there is no event ID: to %s every event of the source %q without confirmation, add --all",
			command.Name(), s.source)
	}
	return s.checkPeriod()
}

// target is what a command line has selected.
type target struct {
	// selection has no Kinds.
	selection triage.Selection

	// event is nil unless the command line specifies one event.
	event *triage.Record

	tables triage.Tables
}

// sequence returns the values of --source and --ordering-key.
func (s *selector) sequence() store.Sequence {
	return store.Sequence{Source: s.source, OrderingKey: s.orderingKey}
}

// resolve converts the command line to a target.
func (s *selector) resolve(command *cobra.Command, args []string, db *gorm.DB) (target, error) {
	if _, err := s.triage.Admin.Sources(command.Context()); err != nil { // A wrong --table must not look like a missing inbox.
		return target{}, err
	}
	tables, err := s.triage.Tables(command.Context())
	if err != nil {
		return target{}, err
	}
	if len(args) == 0 {
		return target{selection: s.toSelection(), tables: tables}, nil
	}

	typed, _ := keyOfArgs(command, s.source, args) // checkSelection has reported any error.
	if err := s.rejectSourceAsID(command.Context(), typed); err != nil {
		return target{}, err
	}
	event, err := s.findOneEvent(command, db, typed, tables)
	if err != nil {
		return target{}, err
	}
	if event.Key.EventID != typed.EventID {
		printNotes(command, fmt.Sprintf("The ID %q is stored as %v.", typed.EventID, event.Key))
	}
	selection := triage.Selection{Source: event.Key.Source, EventID: event.Key.EventID}
	return target{selection: selection, event: &event, tables: tables}, nil
}

// rejectSourceAsID rejects what remains of "shop $UNSET". Some event may have the ID "shop", because senders choose their IDs.
func (s *selector) rejectSourceAsID(ctx context.Context, typed store.Key) error {
	name := trimKey(typed).EventID
	mayBeSource := typed.Source == "" && idempotency.ValidateKey(name, "x") == nil
	if !mayBeSource {
		return nil
	}
	isSource, err := s.triage.HasEvents(ctx, name)
	if err != nil || !isSource {
		return err
	}
	return fmt.Errorf("nothing was changed, because %q is a source, not an event ID: "+
		"specify both SOURCE and ID, or select all of its events with --source", name)
}

// findOneEvent returns the event that show would print. If there are several, it prints the command for each.
func (s *selector) findOneEvent(command *cobra.Command, db *gorm.DB, typed store.Key, tables triage.Tables) (triage.Record, error) {
	events, err := s.findExact(db, typed)
	if err != nil {
		return triage.Record{}, err
	}
	if len(events) == 0 {
		search, err := s.searchID(db, typed)
		if err != nil {
			return triage.Record{}, err
		}
		if len(search.matches) == 0 {
			return triage.Record{}, s.unknownEvent(command, typed, search, tables)
		}
		if search.truncated || search.inboxTruncated {
			s.printCommands(command, command.Name(), search.matches)
			return triage.Record{}, fmt.Errorf("nothing was changed, because the search was incomplete, and the ID %q may match more events: "+
				"specify the source and the full stored ID, as above", typed.EventID)
		}
		events = search.matches
	}
	if len(events) > 1 {
		s.printCommands(command, command.Name(), events)
		return triage.Record{}, fmt.Errorf("nothing was changed, because the ID %q matches several events: run one of the commands above", typed.EventID)
	}
	return events[0], nil
}

// unknownEvent adds to notFound what the result means for a change. It also recognizes an ordering key in the place of the ID.
func (s *selector) unknownEvent(command *cobra.Command, typed store.Key, search idSearch, tables triage.Tables) error {
	if sequence, found := s.findOrderingKey(command.Context(), typed); found {
		printSuggestions(command, []suggestion{
			{purpose: "List the messages with this ordering key", line: s.orderingKeyLine("list", sequence)},
			{purpose: "Select them by their key", line: s.orderingKeyLine(command.Name(), sequence)},
		})
		return fmt.Errorf("nothing was changed, because %s was not found. That is an ordering key: to select its messages, use --ordering-key",
			describeWanted(search.wanted))
	}
	advice := `A discarded event leaves no record. To see what has failed, run "idempotency list --failed"`
	if tables.LacksInbox() {
		advice = fmt.Sprintf("There are no dead letters, because the inbox table %s does not exist. %s", s.table.Inbox(), advice)
	}
	return fmt.Errorf("nothing was changed: %w %s", s.notFound(command, search), advice)
}

// count counts the target's events of some kinds, in the tables that can be read.
func (s *selector) count(command *cobra.Command, t target, kinds triage.Kinds) (triage.Summary, error) {
	selection := t.selection
	selection.Kinds = kinds & t.tables.Kinds()
	progress := newProgressLine(command.ErrOrStderr())
	defer progress.clear()
	summary, err := s.triage.Count(command.Context(), selection, func(counts triage.Counts) {
		progress.show("Counting: " + humanize.Comma(counts.Total()))
	})
	if err != nil {
		return triage.Summary{}, fmt.Errorf("nothing was changed, because the count did not finish: %w", err)
	}
	return summary, nil
}

// emptySelection returns the error for flags that match nothing. wanted names what the command acts on.
func (s *selector) emptySelection(ctx context.Context, wanted string) error {
	if problem, _ := s.unknownSourceProblem(ctx, s.source); problem != "" { // An error only loses the hint.
		return errors.New("nothing was changed: " + strings.TrimSuffix(problem, "."))
	}
	if s.since.start.After(time.Now()) {
		return fmt.Errorf("nothing was changed, because --since (%s) is in the future. Times without a zone are in UTC",
			formatTime(s.since.start.UTC()))
	}
	described := s.describeCriteria()
	if described == "" {
		return fmt.Errorf("nothing was changed, because there are no %s", wanted)
	}
	lists := `"idempotency list --failed" or "idempotency list --pending"`
	if s.orderingKey != "" {
		lists = `"idempotency list" with the same --ordering-key`
	}
	return fmt.Errorf("nothing was changed, because there are no %s %s. To see what there is, run %s", wanted, described, lists)
}

// describeCriteria returns the flags as a phrase that follows a noun, or "" if they select everything.
func (s *selector) describeCriteria() string {
	var phrases []string
	if s.source != "" {
		phrases = append(phrases, fmt.Sprintf("the source %q", s.source))
	}
	if s.orderingKey != "" {
		phrases = append(phrases, fmt.Sprintf("the ordering key %q", s.orderingKey))
	}
	if s.errorText != "" {
		phrases = append(phrases, fmt.Sprintf("an error that contains %q", s.errorText))
	}
	if !s.since.start.IsZero() {
		phrases = append(phrases, "a "+string(s.clock)+" since "+formatTime(s.since.start.UTC()))
	}
	if !s.until.end.IsZero() {
		phrases = append(phrases, "a "+string(s.clock)+" before "+formatTime(s.until.end.UTC()))
	}
	if len(phrases) == 0 {
		return ""
	}
	return "with " + strings.Join(phrases, " and ")
}

// selectionNote shows how a period or an ordering key was understood. It returns "" if the selection has neither.
func (s *selector) selectionNote() string {
	switch {
	case s.hasPeriod():
		return "Selected: events " + s.describeCriteria() + " (UTC)."
	case s.orderingKey != "":
		return "Selected: events " + s.describeCriteria() + "."
	}
	return ""
}

// printMatches prints what a command has counted, unless its output is JSON, and then notes on its selection. total describes the
// events of the summary.
func (s *selector) printMatches(command *cobra.Command, summary triage.Summary, total string) {
	defer printNotes(command, s.selectionNote(), sharedKeyNote(s.orderingKey, summary))
	if s.json {
		return
	}
	out := command.OutOrStdout()
	fmt.Fprintf(out, "Found %s:\n", total)
	printGroups(out, s.columns, summary, maxConfirmedGroups, func(group triage.Group) string {
		return describeSources(group.Sources) + ": " + groupLabel(group)
	})
	fmt.Fprintln(out)
	printNotes(command) // This flushes: the count must appear before the question and the progress.
	if slices.ContainsFunc(summary.Groups, omitsText) {
		printNotes(command, omittedTextAdvice)
	}
}

// printResultf prints a line, unless the output is JSON.
func (s *selector) printResultf(command *cobra.Command, format string, args ...any) {
	if !s.json {
		fmt.Fprintf(command.OutOrStdout(), format+"\n", args...)
	}
}

// confirmChange asks the user to agree to a consequence for the counted events, unless --yes is set.
func (s *selector) confirmChange(command *cobra.Command, counted triage.Summary, consequence string) error {
	if s.yes {
		return nil
	}
	err := confirm(command, consequence+" Continue?")
	if errors.Is(err, context.Canceled) {
		fmt.Fprintln(command.ErrOrStderr()) // The cursor is still after the question.
		return fmt.Errorf("%w: nothing was changed", err)
	}
	if err != nil {
		return err
	}
	if err := s.triage.CheckCount(command.Context(), counted.Confirmed, counted.Matched()); err != nil {
		return fmt.Errorf("nothing was changed: %w. Run the command again", err)
	}
	return nil
}

// stoppedEarly returns the error of a change that has stopped after some of its batches. result describes the changed
// events, as in "retried at least 3 dead letters": the last batch may have committed although its result was lost.
func stoppedEarly(err error, changed int64, result string) error {
	if changed == 0 {
		return fmt.Errorf("stopped in the first batch: %w. To continue, run the command again", err)
	}
	return fmt.Errorf("%w. The command has %s. To continue, run the command again", err, result)
}

// changedMeanwhileNote explains why a command has reached fewer events than it counted. It returns "" if it has not.
func changedMeanwhileNote(counted, reached int64) string {
	if reached >= counted {
		return ""
	}
	return fmt.Sprintf("Skipped %s that changed after the count, for example because of a worker, a redelivery or another operator.",
		quantity(counted-reached, "event"))
}

// outcome is the part of the JSON output that retry, cancel and discard share.
type outcome struct {
	DryRun      bool `json:"dry_run"`
	Interrupted bool `json:"interrupted"`

	// Failed reports any other reason for an exit status that is not 0.
	Failed bool `json:"failed"`

	// Errors are the most frequent errors among the matches.
	Errors []errorCount `json:"errors"`
}

type errorCount struct {
	Error   string   `json:"error"`
	Count   int64    `json:"count"`
	Sources []string `json:"sources"`
}

func (s *selector) outcomeOf(ctx context.Context, summary triage.Summary, err error) outcome {
	o := outcome{DryRun: s.dryRun, Interrupted: err != nil && ctx.Err() != nil, Errors: []errorCount{}}
	o.Failed = err != nil && !o.Interrupted
	for _, group := range summary.Errors[:min(len(summary.Errors), maxConfirmedGroups)] {
		o.Errors = append(o.Errors, errorCount{Error: group.Reason, Count: group.Count, Sources: group.Sources})
	}
	return o
}

// progressLine is one line that is rewritten while a command works. It prints nothing unless its output is a terminal.
type progressLine struct {
	out     io.Writer
	columns int

	// shown is the width of the text on the screen, and shownAt the time of its last change.
	shown   int
	shownAt time.Time
}

func newProgressLine(stderr io.Writer) *progressLine {
	if !isTerminal(stderr) {
		return &progressLine{out: io.Discard}
	}
	return &progressLine{out: stderr, columns: terminalWidth(stderr)}
}

// show replaces the line. It uses no escape sequences, which some terminals print literally.
func (p *progressLine) show(text string) {
	const shortestDisplay = 100 * time.Millisecond
	if time.Since(p.shownAt) < shortestDisplay {
		return
	}
	text = truncate(text, p.columns-1)
	fmt.Fprintf(p.out, "\r%-*s", p.shown, text)
	p.shown = max(p.shown, displayWidth(text))
	p.shownAt = time.Now()
}

// showPart shows how many of the counted events a change has reached.
func (p *progressLine) showPart(activity string, reached, counted int64) {
	p.show(fmt.Sprintf("%s: %s of %s", activity, humanize.Comma(reached), humanize.Comma(counted)))
}

func (p *progressLine) clear() {
	if p.shown > 0 {
		const echoedInterrupt = len("^C")
		fmt.Fprintf(p.out, "\r%*s\r", min(p.shown+echoedInterrupt, p.columns-1), "")
	}
}
