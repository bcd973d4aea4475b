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

	"github.com/gorm-idempotency/idempotency/cmd/idempotency/internal/connect"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
	"github.com/gorm-idempotency/idempotency/internal/triage"
)

// selectionHelp is the part of the help that retry and discard share.
const selectionHelp = `Specify one event as for "idempotency show", or select events with --source,
--since, --until and --error. An event must match all of these flags. To select
every event, pass --all. TIME is as for "idempotency list", and applies to the
last failure.

The command prints the count and the most frequent errors, and asks for
confirmation; in a script, pass --yes. Events that fail after the count are not
included. It works in batches. If it is interrupted, run it again.`

// selector is what retry and discard share: the arguments that select events, and the count that precedes a change.
type selector struct {
	application

	source    string
	since     period
	until     period
	errorText string
	all       bool

	dryRun bool
	yes    bool

	// columns is the width of the terminal.
	columns int
}

// addSelectionFlags adds the shared flags to a command, and validates its arguments.
func (s *selector) addSelectionFlags(command *cobra.Command) {
	s.addFlags(command)
	s.addJSONFlag(command)
	now := time.Now()
	setText := func(target *string) func(string) error {
		return onlyOnce(command, func(text string) error {
			*target = text
			return nil
		})
	}
	setPeriod := func(target *period) func(string) error {
		return onlyOnce(command, func(text string) (err error) {
			*target, err = parsePeriod(text, now)
			return err
		})
	}
	flags := command.Flags()
	flags.Func("source", "select the events of the source `NAME`", setText(&s.source))
	flags.Func("since", "select the events that last failed at or after `TIME`", setPeriod(&s.since))
	flags.Func("until", "select the events that last failed at or before `TIME`", setPeriod(&s.until))
	flags.Func("error", "select the events whose last error contains `TEXT`, in any case", setText(&s.errorText))
	flags.BoolVar(&s.all, "all", false, "select every event")
	flags.BoolVar(&s.dryRun, "dry-run", false, "print the count without changing anything")
	flags.BoolVarP(&s.yes, "yes", "y", false, "do not ask for confirmation")

	command.Args = s.checkSelection
	command.PreRun = func(*cobra.Command, []string) {
		if !s.dryRun {
			s.access = connect.ReadWrite
		}
	}
}

// onlyOnce makes a flag require exactly one value. Anything else would select events that the user did not mean.
func onlyOnce(command *cobra.Command, set func(string) error) func(string) error {
	given := false
	return func(text string) error {
		switch {
		case sanitize.Trim(text) == "":
			return errors.New("the value is empty")
		case isFlagOf(command, text): // In "--error $UNSET --dry-run", the second flag has become the value of the first.
			return errors.New("the value is missing")
		case given:
			return errors.New("the flag accepts only one value")
		}
		given = true
		return set(text)
	}
}

func isFlagOf(command *cobra.Command, word string) bool {
	if name, isLong := strings.CutPrefix(word, "--"); isLong {
		name, _, _ = strings.Cut(name, "=")
		return command.Flags().Lookup(name) != nil
	}
	return len(word) == len("-y") && word[0] == '-' && command.Flags().ShorthandLookup(word[1:]) != nil
}

// checkSelection requires either an event or a selection. If an ID could follow --source, an unset shell variable in its
// place would select the whole source.
func (s *selector) checkSelection(command *cobra.Command, args []string) error {
	hasSince := !s.since.start.IsZero()
	hasUntil := !s.until.end.IsZero()
	hasSelection := s.all || s.source != "" || s.errorText != "" || hasSince || hasUntil
	switch {
	case len(args) == 0 && !hasSelection:
		return fmt.Errorf("%s requires an event, as [SOURCE] ID, or a selection: --source, --since, --until, --error or --all", command.Name())
	case len(args) > 0 && s.all:
		return fmt.Errorf("%s accepts an event or a selection, but got both %q and --all: remove one of them", command.Name(), args[0])
	case len(args) > 0 && hasSelection:
		return fmt.Errorf("%[1]s accepts an event or a selection, but got both %[2]q and a selection: "+
			`quote a value that contains spaces, or specify one event as in "idempotency %[1]s SOURCE ID"`, command.Name(), args[0])
	case len(args) > 2:
		return fmt.Errorf("%s accepts [SOURCE] ID, but got %d arguments: quote an ID that contains spaces", command.Name(), len(args))
	case len(args) > 0:
		return checkKeyArgs(args)
	case hasSince && hasUntil && !s.until.end.After(s.since.start):
		return fmt.Errorf("--until (%s) must be later than --since (%s)", formatTime(s.until.start.UTC()), formatTime(s.since.start.UTC()))
	}
	return nil
}

// target is what a command line has selected.
type target struct {
	// selection has no Kinds.
	selection triage.Selection

	// event is nil unless the command line specifies one event.
	event *eventRecord

	tables triage.Tables
}

// resolve converts the command line to a target.
func (s *selector) resolve(command *cobra.Command, args []string, db *gorm.DB) (target, error) {
	if _, err := s.admin.Sources(command.Context()); err != nil { // A wrong --table must not look like a missing inbox.
		return target{}, err
	}
	tables, err := s.triage.Tables(command.Context())
	if err != nil {
		return target{}, err
	}
	if len(args) == 0 {
		selection := triage.Selection{Source: s.source, Since: s.since.start, Until: s.until.end, ErrorContains: s.errorText}
		return target{selection: selection, tables: tables}, nil
	}

	typed := store.Key{EventID: args[len(args)-1]}
	if len(args) == 2 {
		typed.Source = args[0]
	}
	event, err := s.findOneEvent(command, db, typed, tables)
	if err != nil {
		return target{}, err
	}
	if event.key.EventID != typed.EventID {
		printNotes(command, fmt.Sprintf("The ID %q is stored as %v.", typed.EventID, event.key))
	}
	selection := triage.Selection{Source: event.key.Source, EventID: event.key.EventID}
	return target{selection: selection, event: &event, tables: tables}, nil
}

// findOneEvent returns the event that show would print. If there are several, it prints the command for each.
func (s *selector) findOneEvent(command *cobra.Command, db *gorm.DB, typed store.Key, tables triage.Tables) (eventRecord, error) {
	events, err := s.findExact(db, typed)
	if err != nil {
		return eventRecord{}, err
	}
	if len(events) == 0 {
		search, err := s.searchID(db, typed)
		if err != nil {
			return eventRecord{}, err
		}
		if len(search.matches) == 0 {
			return eventRecord{}, s.unknownEvent(command, search, tables)
		}
		if search.truncated || search.inboxTruncated {
			s.printCommands(command, command.Name(), search.matches)
			return eventRecord{}, fmt.Errorf("nothing was changed, because the search was incomplete, and the ID %q may match more events: "+
				"specify the source and the full stored ID, as above", typed.EventID)
		}
		events = search.matches
	}
	if len(events) > 1 {
		s.printCommands(command, command.Name(), events)
		return eventRecord{}, fmt.Errorf("nothing was changed, because the ID %q matches several events: run one of the commands above", typed.EventID)
	}
	return events[0], nil
}

// unknownEvent adds to notFound what the result means for a change. It also recognizes the name of a source in the place of the only
// argument.
func (s *selector) unknownEvent(command *cobra.Command, search idSearch, tables triage.Tables) error {
	if search.wanted.Source == "" {
		sources, _ := s.knownSources(command.Context()) // An error only loses the hint.
		if name := search.wanted.EventID; slices.Contains(sources, name) {
			return fmt.Errorf("nothing was changed, because %q is a source, not an event ID: add the ID, or select all of its events with --source", name)
		}
	}
	advice := `A discarded event leaves no record. To see what has failed, run "idempotency list --failed"`
	if errors.Is(tables.Inbox, store.ErrNoInbox) {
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
	criteria := s.describeCriteria()
	if criteria == "" {
		return fmt.Errorf("nothing was changed, because there are no %s", wanted)
	}
	return fmt.Errorf(`nothing was changed, because there are no %s %s. To see what has failed, run "idempotency list --failed"`, wanted, criteria)
}

// describeCriteria returns the flags as a phrase that follows a noun, or "" if they select everything.
func (s *selector) describeCriteria() string {
	var criteria []string
	if s.source != "" {
		criteria = append(criteria, fmt.Sprintf("the source %q", s.source))
	}
	if s.errorText != "" {
		criteria = append(criteria, fmt.Sprintf("an error that contains %q", s.errorText))
	}
	if !s.since.start.IsZero() {
		criteria = append(criteria, "a last failure since "+formatTime(s.since.start.UTC()))
	}
	if !s.until.end.IsZero() {
		criteria = append(criteria, "a last failure before "+formatTime(s.until.end.UTC()))
	}
	if len(criteria) == 0 {
		return ""
	}
	return "with " + strings.Join(criteria, " and ")
}

// maxShownErrors is how many of the most frequent errors precede a confirmation.
const maxShownErrors = 5

// printMatches prints what a command has counted, unless its output is JSON.
func (s *selector) printMatches(command *cobra.Command, summary triage.Summary) {
	if s.json {
		return
	}
	out := command.OutOrStdout()
	fmt.Fprintf(out, "Found %s:\n", describeCounts(summary.Counts))
	countWidth := len(humanize.Comma(summary.Total())) + columnGap
	printLine := func(count int64, text string) {
		fmt.Fprintf(out, "%*s  %s\n", countWidth, humanize.Comma(count), wrapIndented(text, countWidth+columnGap, s.columns))
	}
	others := summary.Total()
	advice := ""
	for _, group := range largestGroups(summary) {
		printLine(group.Count, describeSources(group.Sources)+": "+truncate(sanitize.Line(group.Reason), maxReasonWidth))
		others -= group.Count
		if group.TextOmitted {
			advice = omittedTextAdvice
		}
	}
	if others > 0 {
		printLine(others, "with other errors")
	}
	fmt.Fprintln(out)
	printNotes(command, advice) // It also flushes: the count must appear before the question and the progress.
}

func largestGroups(summary triage.Summary) []triage.Group {
	return summary.Groups[:min(len(summary.Groups), maxShownErrors)]
}

func describeSources(sources []string) string {
	const maxNamed = 3
	var names []string
	for _, source := range sources[:min(len(sources), maxNamed)] {
		names = append(names, sanitize.ShellWord(source))
	}
	if len(sources) > maxNamed {
		return strings.Join(names, ", ") + " and more"
	}
	return strings.Join(names, ", ")
}

// describeCounts returns a phrase such as "3 dead letters and 1 failure".
func describeCounts(counts triage.Counts) string {
	var parts []string
	add := func(count int64, noun string) {
		if count > 0 {
			parts = append(parts, quantity(count, noun))
		}
	}
	add(counts.Dead, "dead letter")
	add(counts.Waiting, "waiting message")
	add(counts.Failures, "failure")
	if len(parts) == 0 {
		return "nothing"
	}
	return strings.Join(parts, " and ")
}

// confirmChange asks the user to agree to a consequence, unless --yes is set.
func (s *selector) confirmChange(command *cobra.Command, consequence string) error {
	if s.yes {
		return nil
	}
	err := confirm(command, consequence+" Continue?")
	if errors.Is(err, context.Canceled) {
		fmt.Fprintln(command.ErrOrStderr()) // The cursor is still after the question.
		return fmt.Errorf("%w: nothing was changed", err)
	}
	return err
}

// stoppedEarly returns the error of a change that has stopped after some of its batches. verb is in the past tense.
// The last batch may have committed although its result was lost.
func stoppedEarly(err error, verb string, done triage.Counts) error {
	if done.Total() == 0 {
		return fmt.Errorf("stopped in the first batch: %w. To continue, run the command again", err)
	}
	return fmt.Errorf("%w. The command has %s at least %s. To continue, run the command again", err, verb, describeCounts(done))
}

// changedMeanwhileNote explains why a command has reached fewer events than it counted. It returns "" if it has not.
func changedMeanwhileNote(counted, reached int64) string {
	if reached >= counted {
		return ""
	}
	return fmt.Sprintf("Skipped %s that changed after the count, for example because of a redelivery or another operator.",
		quantity(counted-reached, "event"))
}

// outcome is the part of the JSON output that retry and discard share.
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
	for _, group := range largestGroups(summary) {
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
