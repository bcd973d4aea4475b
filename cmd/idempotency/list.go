package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/spf13/cobra"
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
		RunE: a.withDB(func(command *cobra.Command, args []string, _ *gorm.DB) error {
			if filter.Limit < 0 {
				return errors.New("--limit must not be negative")
			}
			filter.EventID = strings.Join(args, "")
			if since > 0 {
				filter.Since = time.Now().Add(-since)
			}
			if failed {
				return a.listFailures(command, terminalWidth(stdout), filter)
			}
			return a.listKeys(command, terminalWidth(stdout), filter)
		}),
	}
	a.addFlags(command)
	a.addJSONFlag(command)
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

// listKeys prints the keys that match filter, and then hints for finding more.
func (a *application) listKeys(command *cobra.Command, columns int, filter store.Filter) error {
	keys, searchedBackTo, err := a.searchKeys(command.Context(), filter)
	if err != nil {
		return err
	}
	if a.json {
		err = printKeysJSON(command.OutOrStdout(), keys)
	} else {
		printKeyTable(command.OutOrStdout(), columns, keys)
	}

	stderr := command.ErrOrStderr()
	failures, _ := a.admin.ListFailures(command.Context(), filter) // This is only for a hint.
	if len(failures) > 0 {
		fmt.Fprintln(stderr, "Such events have failed: --failed lists them.")
	}
	switch {
	case len(keys) == filter.Limit:
		fmt.Fprintf(stderr, "There may be more: --limit says how many are listed.\n")
	case !searchedBackTo.IsZero():
		fmt.Fprintf(stderr, "These are the events since %s. For older ones say --since, such as --since 30d.\n", searchedBackTo.Format(time.RFC3339))
	case len(keys) == 0 && len(failures) == 0:
		fmt.Fprintln(stderr, "No stored key matches. An event that is in flight has no stored key yet.")
	}
	return err
}

// searchKeys searches back to filter.Since, in a series of short transactions.
func (a *application) searchKeys(ctx context.Context, filter store.Filter) (keys []store.KeySummary, searchedBackTo time.Time, err error) {
	limit := filter.Limit
	for {
		page, err := a.admin.ListKeys(ctx, filter)
		if err != nil {
			return nil, time.Time{}, err
		}
		keys = append(keys, page.Keys...)
		if page.SearchedBackTo.IsZero() || filter.Since.IsZero() || len(keys) >= limit {
			return keys, page.SearchedBackTo, nil
		}
		filter.Before = store.Cursor{Time: page.SearchedBackTo} // The page is not full, so it has every key at that time.
		filter.Limit = limit - len(keys)
	}
}

// listFailures prints the failed deliveries that [idempotency.Do] has recorded.
func (a *application) listFailures(command *cobra.Command, columns int, filter store.Filter) error {
	failures, err := a.listFailed(command.Context(), filter)
	if err != nil {
		return err
	}
	events := []failedEvent{}
	rows := [][]string{{"failed", "source", "event", "times, and why the last time"}}
	for _, f := range failures {
		events = append(events, failedEvent{Source: f.Key.Source, EventID: f.Key.EventID, Failure: describeFailure(f)})
		rows = append(rows, []string{formatTime(f.Last), sanitize.Line(f.Key.Source), sanitize.Line(f.Key.EventID), fmt.Sprintf("%d: %s", f.Times, sanitize.Line(f.Reason))})
	}
	switch {
	case len(failures) == filter.Limit:
		fmt.Fprintf(command.ErrOrStderr(), "There may be more: --limit says how many are listed.\n")
	case len(failures) == 0:
		fmt.Fprintln(command.ErrOrStderr(), "No such event has failed, or it has taken effect since.")
	}
	if a.json {
		return printASCII(command.OutOrStdout(), events)
	}
	if len(failures) > 0 {
		printRows(command.OutOrStdout(), columns, rows)
	}
	return nil
}

// failedEvent is an element of the JSON output of list --failed.
type failedEvent struct {
	Source  string   `json:"source"`
	EventID string   `json:"event_id"`
	Failure *failure `json:"failure"`
}

// listedKey is an element of the JSON output of list.
type listedKey struct {
	Source    string          `json:"source"`
	EventID   string          `json:"event_id"`
	ClaimedAt time.Time       `json:"claimed_at"`
	Response  *listedResponse `json:"answer"` // It is null if the handler did not store one.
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

var keyTableHeader = []string{"claimed", "source", "event", "answer"}

func keyRow(key store.KeySummary) []string {
	return []string{formatTime(key.ClaimedAt), sanitize.Line(key.Key.Source), sanitize.Line(key.Key.EventID), summarizeResponse(key)}
}

// summarizeResponse returns the status of a key's response and the start of its body.
func summarizeResponse(key store.KeySummary) string {
	const maxBodyBytes = 240
	switch {
	case !key.Complete:
		return "never: see show"
	case key.Status == nil:
		return "200, no body"
	case len(key.BodyPrefix) == 0:
		return fmt.Sprintf("%d %s", *key.Status, http.StatusText(int(*key.Status)))
	}
	body := key.BodyPrefix[:min(len(key.BodyPrefix), maxBodyBytes)]
	return fmt.Sprintf("%d %s", *key.Status, sanitize.Line(string(body)))
}
