// Package demo shows what the library does: it delivers events to a webhook receiver many times each, and then counts
// in the database how often each event took effect.
package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
)

// Options are the choices of [Run].
type Options struct {
	DSN      string // of a database to use; "": a server is started for the demo
	Payloads string // a folder of JSON files to deliver; "": the demo's own events
	Listen   string // the receiver's loopback address; "": a free port
	Seed     uint64 // makes the events' ids
	Serve    bool   // keeps the receiver up after the storm, until the context ends
	JSON     bool   // prints the report as JSON, and nothing else
	Screen   Screen

	sabotage func(*storm, *database) error // for tests: runs between the storm and the counting
}

// ErrBroken is the error of a demo that found an event with more or less than one effect.
var ErrBroken = errors.New("the promise was broken: see the report")

// Report is what came of a storm.
type Report struct {
	OK       bool     `json:"ok"`
	Verdict  string   `json:"verdict"`
	Problems []string `json:"problems,omitempty"`
	Database string   `json:"database"`
	Seed     uint64   `json:"seed"`
	Seconds  float64  `json:"seconds"` // of the storm
	Totals   Counts   `json:"totals"`
	Events   []*Event `json:"events"`
}

const introduction = `Webhook senders deliver an event until they get an answer: many times, and
sometimes at once. Here %d events are delivered like this to a receiver that
uses the library. Each event may leave one order and one payment, and no more.

`

const explanation = `
failed    The handler failed or crashed. Its order and payment were rolled
          back, and the sender tried again.
refused   503 while another delivery of the event was being handled, or 422 for
          a body that had changed.
replayed  The handler did not run. The sender got the stored answer.
effects   Orders with their payments, as the demo has counted them in the
          database.

`

const verdict = `PASSED: each of the %d events took effect exactly once.
Without the library, the %d replayed deliveries would have left an order and a
payment each as well.`

// Run runs the demo. Whatever happens, nothing of it is left when it returns: no server, no receiver, no schema.
func Run(ctx context.Context, options Options) error {
	var db database
	err := run(ctx, options, &db)
	if err != nil && ctx.Err() != nil {
		err = ctx.Err() // whatever it looked like to those who were interrupted
	}
	return errors.Join(err, db.close())
}

func run(ctx context.Context, options Options, db *database) error {
	events, err := loadEvents(options.Payloads, options.Seed)
	if err != nil {
		return err
	}
	screen := options.Screen
	if options.JSON {
		screen = Screen{Out: io.Discard}
	}
	screen.printf(introduction, len(events))
	if err := db.open(ctx, options.DSN, screen); err != nil {
		return fmt.Errorf("open the demo's database: %w", err)
	}
	screen.printf("database  %s\n", db.describe())

	s := &storm{events: events}
	server, err := s.receive(db, options.Listen)
	if err != nil {
		return err
	}
	defer func() { _ = server.Close() }()
	screen.printf("receiver  %s\n\n", s.url)

	stop := screen.watch(s.table)
	err = s.run(ctx)
	stop()
	if err == nil && options.sabotage != nil {
		err = options.sabotage(s, db)
	}
	if err != nil {
		return err
	}
	report, err := s.report(ctx, db)
	if err != nil {
		return err
	}
	report.Database, report.Seed = db.describe(), options.Seed
	if options.JSON {
		encoder := json.NewEncoder(options.Screen.Out)
		encoder.SetIndent("", "  ")
		if err := encoder.Encode(report); err != nil {
			return err
		}
	}
	screen.printf("%s%s", s.table(screen), explanation)
	if !report.OK {
		screen.printf("%s\n", screen.paint(red, report.Verdict))
		return ErrBroken
	}
	screen.printf("%s\n", screen.paint(green, report.Verdict))
	if options.Serve {
		screen.printf(byHand, s.url, db.psql())
		<-ctx.Done()
	}
	return nil
}

// byHand has the receiver's URL and the command that shows the table of keys.
const byHand = `
The receiver is still up. In another terminal, deliver an event of yours:

  # twice: the second answer is a replay
  curl -i %[1]s -H 'Webhook-Id: msg-1' -d '{"plan":"pro"}'

  # with another body: 422
  curl -i %[1]s -H 'Webhook-Id: msg-1' -d '{"plan":"free"}'

  # ten at once: one effect, and ten times the same answer
  seq 10 | xargs -P 10 -I%% curl -s %[1]s \
    -H 'Webhook-Id: msg-2' -d '{}' -w '\n'

  # what the library has stored
  %[2]s

Ctrl-C ends the demo, and removes what it made in the database.
`

// report counts in the database what came of the storm.
func (s *storm) report(ctx context.Context, db *database) (*Report, error) {
	stored, err := db.count(ctx)
	if err != nil {
		return nil, fmt.Errorf("count the effects: %w", err)
	}
	r := &Report{Events: s.events, Seconds: s.took.Seconds()}
	for _, e := range s.events {
		rows := stored[e.ID]
		delete(stored, e.ID)
		e.Counts["effects"], e.Counts["orders"], e.Counts["payments"], e.Counts["keys"] = rows.Orders, rows.Orders, rows.Payments, rows.Keys
		known := len(r.Problems)
		if rows != (Rows{Orders: 1, Payments: 1, Keys: 1}) {
			r.Problems = append(r.Problems, fmt.Sprintf("%s has %v, want one of each", e.ID, rows))
		}
		if len(e.accepted) != 1 {
			r.Problems = append(r.Problems, fmt.Sprintf("%s has %d different bodies or answers, want one", e.ID, len(e.accepted)))
		}
		e.ok = len(r.Problems) == known
	}
	for id, rows := range stored {
		r.Problems = append(r.Problems, fmt.Sprintf("%s was never delivered and has %v", id, rows))
	}
	r.OK, r.Totals = len(r.Problems) == 0, s.total("")
	r.Verdict = fmt.Sprintf(verdict, len(s.events), r.Totals["replayed"])
	if !r.OK {
		r.Verdict = "FAILED: " + strings.Join(r.Problems, "\n")
	}
	return r, nil
}

// pause returns early when the context ends.
func pause(ctx context.Context, duration time.Duration) error {
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
