// Package demo implements the demo command. It delivers each of several events to a webhook receiver many times, and
// then counts in the database how often each was processed. It may import GORM, pgx, the library's public packages and
// internal/tooling.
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

// Options configures [Run].
type Options struct {
	// DSN is the database to use. If it is empty, the demo starts its own server.
	DSN string
	// Payloads is a directory of JSON files to deliver. If it is empty, the demo generates events.
	Payloads string
	// Listen is the receiver's loopback address. If it is empty, a free port is used.
	Listen string
	// Seed determines the IDs of generated events.
	Seed uint64
	// Serve keeps the receiver running after the deliveries, until the context is done.
	Serve bool
	// JSON prints only the report, as JSON.
	JSON bool
	// Screen receives the output.
	Screen Screen

	// afterStorm is a test hook that runs after the deliveries and before the rows are counted.
	afterStorm func(*storm, *database) error
}

// ErrBroken is returned if an event was not processed exactly once.
var ErrBroken = errors.New("the promise was broken: see the report")

// Report is the result of a demo.
type Report struct {
	OK       bool     `json:"ok"`
	Verdict  string   `json:"verdict"`
	Problems []string `json:"problems,omitempty"`
	Database string   `json:"database"`
	Seed     uint64   `json:"seed"`
	Seconds  float64  `json:"seconds"` // This is the duration of the deliveries.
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

const successVerdict = `PASSED: each of the %d events took effect exactly once.
Without the library, the %d replayed deliveries would have left an order and a
payment each as well.`

// Run runs the demo. However it ends, it stops its server and receiver and drops its schema before it returns.
func Run(ctx context.Context, options Options) error {
	var db database
	err := run(ctx, options, &db)
	if err != nil && ctx.Err() != nil {
		err = ctx.Err() // Report the interruption, not the errors that it caused.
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
	server, err := s.startReceiver(db, options.Listen)
	if err != nil {
		return err
	}
	defer func() { _ = server.Close() }()
	screen.printf("receiver  %s\n\n", s.url)

	stop := screen.watch(s.table)
	err = s.run(ctx)
	stop()
	if err != nil {
		return err
	}
	if options.afterStorm != nil {
		if err := options.afterStorm(s, db); err != nil {
			return err
		}
	}
	report, err := s.report(ctx, db)
	if err != nil {
		return err
	}
	report.Database = db.describe()
	report.Seed = options.Seed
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
		screen.printf(serveInstructions, s.url, db.psqlCommand())
		<-ctx.Done()
	}
	return nil
}

// serveInstructions is formatted with the receiver's URL and the command that prints the idempotency_keys table.
const serveInstructions = `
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

// report counts each event's rows in the database, and checks that it was processed exactly once.
func (s *storm) report(ctx context.Context, db *database) (*Report, error) {
	stored, err := db.count(ctx)
	if err != nil {
		return nil, fmt.Errorf("count the effects: %w", err)
	}
	r := &Report{Events: s.events, Seconds: s.took.Seconds()}
	for _, e := range s.events {
		rows := stored[e.ID]
		delete(stored, e.ID)
		e.Counts["effects"] = rows.Orders
		e.Counts["orders"] = rows.Orders
		e.Counts["payments"] = rows.Payments
		e.Counts["keys"] = rows.Keys
		problems := e.problems(rows)
		e.ok = len(problems) == 0
		r.Problems = append(r.Problems, problems...)
	}
	for id, rows := range stored {
		r.Problems = append(r.Problems, fmt.Sprintf("%s was never delivered and has %v", id, rows))
	}
	r.OK = len(r.Problems) == 0
	r.Totals = s.total("")
	r.Verdict = fmt.Sprintf(successVerdict, len(s.events), r.Totals["replayed"])
	if !r.OK {
		r.Verdict = "FAILED: " + strings.Join(r.Problems, "\n")
	}
	return r, nil
}

// problems lists the ways in which an event with the given rows violates the exactly-once guarantee.
func (e *Event) problems(rows Rows) []string {
	var problems []string
	if rows != (Rows{Orders: 1, Payments: 1, Keys: 1}) {
		problems = append(problems, fmt.Sprintf("%s has %v, want one of each", e.ID, rows))
	}
	if len(e.accepted) != 1 {
		problems = append(problems, fmt.Sprintf("%s has %d different bodies or answers, want one", e.ID, len(e.accepted)))
	}
	return problems
}

// sleep waits for duration. If ctx is done first, it returns the cause.
func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
