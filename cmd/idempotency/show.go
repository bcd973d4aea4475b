package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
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
		RunE: a.withDB(func(command *cobra.Command, args []string, db *gorm.DB) error {
			id := args[len(args)-1]
			sources := args[:len(args)-1]
			if len(sources) == 0 {
				found, err := a.sourcesOf(command.Context(), id)
				if err != nil {
					return err
				}
				sources = found
			}
			if len(sources) > 1 && !a.json {
				return a.listSources(command, db, terminalWidth(stdout), sources, id)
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
	a.addRetentionAndSourceFlags(command)
	a.addJSONFlag(command)
	command.Flags().StringVar(&file, "body", "", "say whether the event first came with the payload in this `FILE`, or - for the standard input")
	return command
}

// show prints one event. If file is not empty, it also compares that payload with the stored digest.
func (a *application) show(command *cobra.Command, db *gorm.DB, source, id, file string) error {
	out := command.OutOrStdout()
	key, err := a.find(db, source, id)
	var noKey *noKeyError
	if a.json && file == "" && errors.As(err, &noKey) {
		return noKey.partial.print(out)
	}
	if err != nil {
		return err
	}
	d := a.describe(key)
	d.Failure, err = a.failureOf(command.Context(), source, id)
	if err != nil {
		return err
	}
	if file != "" {
		if err := d.comparePayload(command.InOrStdin(), file); err != nil {
			return fmt.Errorf("--body: %w", err)
		}
	}
	if a.json {
		err = d.print(out)
	} else {
		err = printKey(out, key, d)
	}
	if err != nil {
		return err
	}
	if d.PayloadMatches != nil && !*d.PayloadMatches {
		return &idempotency.DigestMismatchError{Source: key.Source, EventID: key.EventID, Scheme: d.Digest.Scheme, ClaimedAt: key.ClaimedAt}
	}
	return nil
}

// listSources prints a table of the events that have the same ID in several sources.
func (a *application) listSources(command *cobra.Command, db *gorm.DB, columns int, sources []string, id string) error {
	rows := [][]string{keyTableHeader}
	for _, source := range sources {
		key, err := a.find(db, source, id)
		var noKey *noKeyError
		switch {
		case errors.As(err, &noKey):
			rows = append(rows, []string{"", sanitize.Line(source), sanitize.Line(id), noKey.state})
		case err != nil:
			return err
		default:
			rows = append(rows, keyRow(store.KeySummary{
				Key:        store.Key{Source: source, EventID: id},
				ClaimedAt:  key.ClaimedAt.UTC(),
				Complete:   key.CompletedAt != nil,
				Status:     key.ResponseStatus,
				BodyPrefix: key.ResponseRaw,
			}))
		}
	}
	printRows(command.OutOrStdout(), columns, rows)
	fmt.Fprintln(command.ErrOrStderr(), "Several sources have an event of this id. For one of them: idempotency show SOURCE ID")
	return nil
}

func printKey(out io.Writer, key *idempotency.IdempotencyKey, d *description) error {
	summary := "none: answered as 200 with no body"
	if key.ResponseStatus != nil {
		status := int(*key.ResponseStatus)
		summary = fmt.Sprintf("%d %s, %s", status, http.StatusText(status), humanize.Bytes(uint64(len(key.ResponseRaw))))
	}
	if key.CompletedAt == nil {
		summary = "never: other code than the library wrote the key, and its deliveries are in flight for ever"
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
		comparison := "is another payload"
		if *d.PayloadMatches {
			comparison = "is the same payload"
		}
		fmt.Fprintf(lines, "--body\t%s\n", comparison)
	}
	fmt.Fprintf(lines, "answer\t%s\n", summary)
	if d.Failure != nil {
		fmt.Fprintf(lines, "refused\t%s\n", d.Failure)
	}
	if key.ResponseHeader != nil {
		fmt.Fprintf(lines, "header\t%s\n", printable(key.ResponseHeader))
	}
	if err := lines.Flush(); err != nil {
		return err
	}
	return printBody(out, key.ResponseRaw) // The body bypasses the tabwriter, which would change its tabs.
}

// printBody prints a response body, indented if it is JSON.
func printBody(out io.Writer, body []byte) error {
	if len(body) == 0 {
		return nil
	}
	var indented bytes.Buffer
	if err := json.Indent(&indented, body, "", "  "); err == nil {
		body = indented.Bytes()
	}
	_, err := fmt.Fprintf(out, "\n%s\n", printable(body))
	return err
}
