package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"golang.org/x/term"
	"golang.org/x/text/width"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

func newList(stdout io.Writer) *cobra.Command {
	var a application
	var since time.Duration
	var failed bool
	var filter store.Filter
	command := &cobra.Command{
		Use:   "list [ID]",
		Short: "List the newest events, or those whose id begins so, and what they were answered",
		Long: `List the newest events, or those whose id begins so, and what they were answered.

An event is found by its id, or by the beginning of it, whenever it came. If none
begins so, the newest events are looked at for an id that has the text in it. How
far back that was is said at the end. With --since it goes on to that time.`,
		Example: `  idempotency list --source stripe --since 1h

  # the id that a customer has sent, or a part of it
  idempotency list evt_1Nv0FGQ9

  # what to ask a sender for again, if it does not deliver again by itself
  idempotency list --failed --source github -n 100000 --json | jq -r '.[].event_id'`,
		Args: cobra.MaximumNArgs(1),
		RunE: a.connected(func(command *cobra.Command, args []string, _ *gorm.DB) error {
			if filter.Limit < 0 {
				return errors.New("--limit must not be negative")
			}
			filter.EventID = strings.Join(args, "")
			if since > 0 {
				filter.Since = time.Now().Add(-since)
			}
			if failed {
				return a.listFailures(command, columnsOf(stdout), filter)
			}
			keys, back, err := a.list(command.Context(), filter)
			if err != nil {
				return err
			}
			out, messages := command.OutOrStdout(), command.ErrOrStderr()
			if a.json {
				err = printListed(out, keys)
			} else {
				printTable(out, columnsOf(stdout), keys)
			}
			failures, _ := a.admin.ListFailures(command.Context(), filter) // for a hint alone
			if len(failures) > 0 {
				fmt.Fprintln(messages, "Such events have failed: --failed lists them.")
			}
			switch {
			case len(keys) == filter.Limit:
				fmt.Fprintf(messages, "There may be more: --limit says how many are listed.\n")
			case !back.IsZero():
				fmt.Fprintf(messages, "These are the events since %s. For older ones say --since, such as --since 30d.\n", back.Format(time.RFC3339))
			case len(keys) == 0 && len(failures) == 0:
				fmt.Fprintln(messages, "There is no such event.")
			}
			return err
		}),
	}
	a.addFlags(command)
	a.addJSON(command)
	flags := command.Flags()
	flags.StringVar(&filter.Source, "source", "", "list the events of this source alone")
	flags.Func("since", "list the events since an `AGE` such as 1h or 7d", func(text string) (err error) {
		since, err = parseAge(text)
		return err
	})
	flags.BoolVar(&failed, "failed", false, "list the events that failed and have not taken effect since, and why")
	flags.IntVarP(&filter.Limit, "limit", "n", 50, "list so many events at most")
	return command
}

// list searches back to filter.Since, with one short transaction after another.
func (a *application) list(ctx context.Context, filter store.Filter) (keys []store.KeySummary, back time.Time, err error) {
	wanted := filter.Limit
	for {
		page, err := a.admin.ListKeys(ctx, filter)
		if err != nil {
			return nil, time.Time{}, err
		}
		keys = append(keys, page.Keys...)
		if page.SearchedBackTo.IsZero() || filter.Since.IsZero() || len(keys) >= wanted {
			return keys, page.SearchedBackTo, nil
		}
		filter.Before = store.Cursor{Time: page.SearchedBackTo} // The page is not full, so it has every key at that time.
		filter.Limit = wanted - len(keys)
	}
}

// listFailures lists what [idempotency.Do] has written of deliveries that failed.
func (a *application) listFailures(command *cobra.Command, columns int, filter store.Filter) error {
	failures, err := a.admin.ListFailures(command.Context(), filter)
	if err != nil {
		return err
	}
	list, rows := []failedEvent{}, [][]string{{"failed", "source", "event", "times, and why the last time"}}
	for _, f := range failures {
		list = append(list, failedEvent{f.Key.Source, f.Key.EventID, describeFailure(f)})
		rows = append(rows, []string{clock(f.Last), sanitize.Line(f.Key.Source), sanitize.Line(f.Key.EventID), fmt.Sprintf("%d: %s", f.Times, sanitize.Line(f.Reason))})
	}
	switch {
	case len(failures) == filter.Limit:
		fmt.Fprintf(command.ErrOrStderr(), "There may be more: --limit says how many are listed.\n")
	case len(failures) == 0:
		fmt.Fprintln(command.ErrOrStderr(), "No such event has failed, or it has taken effect since.")
	}
	if a.json {
		return printASCII(command.OutOrStdout(), list)
	}
	if len(failures) > 0 {
		printRows(command.OutOrStdout(), columns, rows)
	}
	return nil
}

// failedEvent is an event as list --failed prints it with --json.
type failedEvent struct {
	Source  string   `json:"source"`
	EventID string   `json:"event_id"`
	Failure *failure `json:"failure"`
}

// listed is an event as list prints it with --json.
type listed struct {
	Source    string        `json:"source"`
	EventID   string        `json:"event_id"`
	ClaimedAt time.Time     `json:"claimed_at"`
	Answer    *listedAnswer `json:"answer"` // null: the handler gave none
}

type listedAnswer struct {
	Status int16 `json:"status"`
	Bytes  int64 `json:"bytes"`
}

func printListed(out io.Writer, keys []store.KeySummary) error {
	list := []listed{}
	for _, key := range keys {
		l := listed{Source: key.Key.Source, EventID: key.Key.EventID, ClaimedAt: key.ClaimedAt}
		if key.Status != nil {
			l.Answer = &listedAnswer{*key.Status, key.BodySize}
		}
		list = append(list, l)
	}
	return printASCII(out, list)
}

func printTable(out io.Writer, columns int, keys []store.KeySummary) {
	rows := [][]string{{"claimed", "source", "event", "answer"}}
	for _, key := range keys {
		rows = append(rows, []string{clock(key.ClaimedAt), sanitize.Line(key.Key.Source), sanitize.Line(key.Key.EventID), answerOf(key.Complete, key.Status, key.BodyPrefix)})
	}
	if len(rows) > 1 {
		printRows(out, columns, rows)
	}
}

// answerOf is what an event was answered: the status, and the beginning of the body.
func answerOf(complete bool, status *int16, body []byte) string {
	switch {
	case !complete:
		return "never: see show"
	case status == nil:
		return "200, no body"
	case len(body) == 0:
		return fmt.Sprintf("%d %s", *status, http.StatusText(int(*status)))
	}
	return fmt.Sprintf("%d %s", *status, sanitize.Line(string(body[:min(len(body), 240)])))
}

func clock(at time.Time) string { return at.Format("2006-01-02 15:04:05Z") }

// printRows prints a table of times, sources, events and what became of them. The last column is cut where the terminal
// ends. An event is what people copy: it gets a line of its own where there is no room.
func printRows(out io.Writer, columns int, rows [][]string) {
	const least = 16 // cells for the last column
	var widths [3]int
	for _, row := range rows {
		for i := range widths {
			widths[i] = max(widths[i], cells(row[i]))
		}
	}
	stacked := widths[0]+widths[1]+widths[2]+6+least > columns
	for _, row := range rows {
		text := pad(row[0], widths[0]) + pad(row[1], widths[1])
		if !stacked {
			text += pad(row[2], widths[2])
		}
		fmt.Fprintln(out, text+cut(row[3], columns-cells(text)))
		if stacked {
			fmt.Fprintln(out, "  "+row[2])
		}
	}
}

func pad(text string, width int) string { return text + strings.Repeat(" ", width-cells(text)+2) }

// cut is the beginning of a text that has more than so many cells.
func cut(text string, limit int) string {
	used, end := 0, 0 // with room for an ellipsis
	for i, r := range text {
		used += cellsOf(r)
		if used > limit {
			return text[:end] + "…"
		}
		if used < limit {
			end = i + utf8.RuneLen(r)
		}
	}
	return text
}

// fold breaks a text's lines between words where the terminal ends.
func fold(text string, columns int) string {
	var out strings.Builder
	for line := range strings.Lines(text) {
		used := 0
		for i, word := range strings.SplitAfter(line, " ") {
			if i > 0 && used+cells(strings.TrimSpace(word)) > columns {
				out.WriteString("\n")
				used = 0
			}
			out.WriteString(word)
			used += cells(word)
		}
	}
	return out.String()
}

// cells is how much room a text takes on a terminal.
func cells(text string) (sum int) {
	for _, r := range text {
		sum += cellsOf(r)
	}
	return sum
}

func cellsOf(r rune) int {
	if unicode.In(r, unicode.Mn, unicode.Me, unicode.Cf) {
		return 0
	}
	switch width.LookupRune(r).Kind() {
	case width.EastAsianWide, width.EastAsianFullwidth:
		return 2
	}
	return 1
}

// columnsOf is the width of a terminal. What is no terminal has room for everything.
func columnsOf(out io.Writer) int {
	if file, isFile := out.(*os.File); isFile {
		if columns, _, err := term.GetSize(int(file.Fd())); err == nil && columns > 0 {
			return columns
		}
	}
	return math.MaxInt
}
