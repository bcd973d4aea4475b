package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"gorm.io/gorm"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
	"github.com/gorm-idempotency/idempotency/internal/tooling/sanitize"
)

func newShow(stdout io.Writer) *cobra.Command {
	var a application
	var file string
	command := &cobra.Command{
		Use:   "show [SOURCE] ID",
		Short: "Show what an event was answered and when, or who holds its key",
		Long: `Show what an event was answered and when, or who holds its key.

Without its source the event is looked for in all of them. If several have one of
this id, they are listed, or with --json printed one after the other.

A request of the middleware webhook.IdempotencyKey is of the source http, and
its id has the method, path, owner and key: 'POST /orders "customer 1" KEY'.

The exit status is 1 if there is no such key, or a delivery that has not
committed yet holds it. With --json a key that is held has status 0. With --body
the status is 2 if the event first came with another payload.`,
		Example: `  idempotency show evt_1Nv0FGQ9RKHgCVdK --dsn postgres://user@localhost:5432/shop

  # would this payload be refused as a mismatch?
  idempotency show stripe evt_1Nv0FGQ9RKHgCVdK --body event.json`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 1 && len(args) != 2 {
				return errors.New("show wants the ID of an event, or SOURCE and ID")
			}
			return nil
		},
		RunE: a.connected(func(command *cobra.Command, args []string, db *gorm.DB) error {
			id, sources := args[len(args)-1], args[:len(args)-1]
			if len(sources) == 0 {
				var err error
				if sources, err = a.sourcesOf(command.Context(), id); err != nil {
					return err
				}
			}
			if len(sources) > 1 && !a.json {
				return a.listSources(command, db, columnsOf(stdout), sources, id)
			}
			for _, source := range sources {
				if err := a.show(command, db, source, id, file); err != nil {
					return err
				}
			}
			return nil
		}),
	}
	a.addFlags(command)
	a.addRetention(command)
	a.addJSON(command)
	command.Flags().StringVar(&file, "body", "", "say whether the event first came with the payload in this `FILE`, or - for the standard input")
	return command
}

func (a *application) show(command *cobra.Command, db *gorm.DB, source, id, file string) error {
	out := command.OutOrStdout()
	key, err := a.find(db, source, id)
	if without := (*noKeyError)(nil); a.json && file == "" && errors.As(err, &without) {
		return without.known.print(out)
	}
	if err != nil {
		return err
	}
	d := a.describe(key)
	if d.Failure, err = a.failureOf(command.Context(), source, id); err != nil {
		return err
	}
	if file != "" {
		if err := d.compare(command.InOrStdin(), file); err != nil {
			return fmt.Errorf("--body: %w", err)
		}
	}
	if a.json {
		err = d.print(out)
	} else {
		err = printKey(out, key, d)
	}
	if err == nil && d.PayloadMatches != nil && !*d.PayloadMatches {
		err = &idempotency.DigestMismatchError{Source: key.Source, EventID: key.EventID, Scheme: d.Digest.Scheme, ClaimedAt: key.ClaimedAt}
	}
	return err
}

// claimedSources returns the sources in which an event is committed or in flight.
func (a *application) claimedSources(ctx context.Context, id string) ([]string, error) {
	return a.admin.SourcesOf(ctx, id, slices.Collect(maps.Keys(a.config.Sources)))
}

// sourcesOf are those that have an event of this id, at least one.
func (a *application) sourcesOf(ctx context.Context, id string) (sources []string, err error) {
	if sources, err = a.claimedSources(ctx, id); err != nil {
		return nil, err
	}
	failures, err := a.admin.FindFailures(ctx, store.Key{EventID: id})
	for _, f := range failures {
		if !slices.Contains(sources, f.Key.Source) {
			sources = append(sources, f.Key.Source)
		}
	}
	if err == nil && len(sources) == 0 {
		err = fmt.Errorf("no source has an event %q in %s: it was never claimed, or it was deleted since. "+
			"If this is only a part of the id: idempotency list PART, on PostgreSQL", id, a.table)
	}
	return sources, err
}

// listSources lists events of one id.
func (a *application) listSources(command *cobra.Command, db *gorm.DB, columns int, sources []string, id string) error {
	rows := [][]string{{"claimed", "source", "event", "answer"}}
	for _, source := range sources {
		key, err := a.find(db, source, id)
		without := (*noKeyError)(nil)
		switch {
		case errors.As(err, &without):
			rows = append(rows, []string{"", sanitize.Line(source), sanitize.Line(id), without.text})
		case err != nil:
			return err
		default:
			rows = append(rows, []string{clock(key.ClaimedAt.UTC()), sanitize.Line(source), sanitize.Line(id), answerOf(key.CompletedAt != nil, key.ResponseStatus, key.ResponseRaw)})
		}
	}
	printRows(command.OutOrStdout(), columns, rows)
	fmt.Fprintln(command.ErrOrStderr(), "Several sources have an event of this id. For one of them: idempotency show SOURCE ID")
	return nil
}

func printKey(out io.Writer, key *idempotency.IdempotencyKey, d *description) error {
	answer := "none: answered as 200 with no body"
	if key.ResponseStatus != nil {
		status := int(*key.ResponseStatus)
		answer = fmt.Sprintf("%d %s, %s", status, http.StatusText(status), humanize.Bytes(uint64(len(key.ResponseRaw))))
	}
	if key.CompletedAt == nil {
		answer = "never: other code than the library wrote the key, and its deliveries are in flight for ever"
	}
	scheme := strings.TrimPrefix(d.Digest.Scheme+":", idempotency.SHA256().Name+":")
	lines := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(lines, "event\t%q of source %q\n", key.EventID, key.Source)
	fmt.Fprintf(lines, "claimed\t%s, %s\n", key.ClaimedAt.UTC().Format(time.RFC3339), humanize.Time(key.ClaimedAt))
	if d.SweptAfter != nil {
		fmt.Fprintf(lines, "kept to\t%s\n", d.SweptAfter.Format(time.RFC3339))
	}
	fmt.Fprintf(lines, "digest\t%s%s\n", printable([]byte(scheme)), d.Digest.Sum)
	if d.PayloadMatches != nil {
		fmt.Fprintf(lines, "--body\t%s\n", map[bool]string{true: "is the same payload", false: "is another payload"}[*d.PayloadMatches])
	}
	fmt.Fprintf(lines, "answer\t%s\n", answer)
	if d.Failure != nil {
		fmt.Fprintf(lines, "refused\t%s\n", d.Failure)
	}
	if key.ResponseHeader != nil {
		fmt.Fprintf(lines, "header\t%s\n", printable(key.ResponseHeader))
	}
	var body bytes.Buffer
	if json.Indent(&body, key.ResponseRaw, "", "  ") != nil {
		body = *bytes.NewBuffer(key.ResponseRaw)
	}
	if err := lines.Flush(); err != nil || body.Len() == 0 {
		return err
	}
	_, err := fmt.Fprintf(out, "\n%s\n", printable(body.Bytes())) // with its own tabs
	return err
}

// noKeyError is of an event that has no key that others can see, and of which something is known all the same.
type noKeyError struct {
	known description
	text  string
}

func (e *noKeyError) Error() string {
	return fmt.Sprintf("event %q of source %q %s", e.known.EventID, e.known.Source, e.text)
}

// find reads a key. If a delivery holds it, or failed, the error is a [noKeyError].
func (a *application) find(db *gorm.DB, source, id string) (*idempotency.IdempotencyKey, error) {
	ctx := db.Statement.Context
	key, err := idempotency.Lookup(ctx, db, source, id)
	if !errors.Is(err, idempotency.ErrKeyNotFound) {
		return key, err
	}
	known := description{Source: source, EventID: id}
	holder, err := a.admin.Holder(ctx, store.Key{Source: source, EventID: id})
	if err != nil {
		return nil, err
	}
	if known.Failure, err = a.failureOf(ctx, source, id); err != nil {
		return nil, err
	}
	switch {
	case holder != nil:
		known.Holder = describeHolder(holder)
		return nil, &noKeyError{known, "is in flight: its key is held by " + holder.Description}
	case known.Failure != nil:
		return nil, &noKeyError{known, "has not taken effect: it failed " + known.Failure.String()}
	}
	if others, _ := a.claimedSources(ctx, id); len(others) > 0 { // for a hint alone
		return nil, fmt.Errorf("there is no key of event %q of source %q in %s, but these sources have one: %q", id, source, a.table, others)
	}
	return nil, fmt.Errorf("there is no key of event %q of source %q in %s: it was never claimed, or it was deleted since", id, source, a.table)
}

// failureOf is nil if no delivery of the event has failed since it took effect.
func (a *application) failureOf(ctx context.Context, source, id string) (*failure, error) {
	failures, err := a.admin.FindFailures(ctx, store.Key{Source: source, EventID: id})
	if err != nil || len(failures) == 0 {
		return nil, err
	}
	return describeFailure(failures[0]), nil
}

func printable(text []byte) string { return sanitize.Text(string(text)) }
