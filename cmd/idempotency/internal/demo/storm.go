package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// scenario is what an event goes through.
type scenario struct {
	title      string
	deliveries int  // at the same moment. Each is repeated until the sender has an answer
	changed    int  // further deliveries with another body, after that
	lost       bool // the first answers do not reach the sender

	// firstRun is what befalls the handler's first run, after it has written its rows.
	firstRun func(context.Context) error
}

var scenarios = []scenario{
	{title: "many deliveries at once", deliveries: 16},
	{
		title: "the handler fails at first", deliveries: 10,
		firstRun: func(context.Context) error { return errors.New("the demo's handler fails on purpose") },
	},
	{
		title: "the handler crashes at first", deliveries: 8,
		firstRun: func(context.Context) error { panic(http.ErrAbortHandler) },
	},
	{
		title: "the handler is slow", deliveries: 7,
		firstRun: func(ctx context.Context) error { return pause(ctx, receiverWait*3/2) },
	},
	{title: "the answers get lost", deliveries: 7, lost: true},
	{title: "the body changes later", deliveries: 5, changed: 3},
}

// Event is one thing that happened at a sender, and is delivered many times.
type Event struct {
	ID       string    `json:"event_id"`
	Scenario string    `json:"scenario"`
	Counts   Counts    `json:"counts"`
	Log      []Request `json:"log"`

	scenario
	kind     string // the body's type, or the file's name
	ok       bool
	body     string
	runs     atomic.Int32    // of the handler
	accepted map[string]bool // bodies that were taken, each with its answer
}

// Counts are the numbers of an event, or a sum of them. Each has a column in the table.
type Counts map[string]int

// loadEvents makes events of the files in a folder, each with the next scenario, or six for each scenario.
func loadEvents(folder string, seed uint64) (events []*Event, err error) {
	add := func(id, kind, body string) {
		s := scenarios[len(events)%len(scenarios)]
		events = append(events, &Event{
			ID: id, Scenario: s.title, Counts: Counts{"events": 1}, scenario: s, kind: kind, body: body, accepted: map[string]bool{},
		})
	}
	if folder == "" {
		for n := range 6 * len(scenarios) {
			add(fmt.Sprintf("evt_%d_%d", seed, n+1), "order.paid", `{"type":"order.paid"}`)
		}
		return events, nil
	}
	names, err := fs.Glob(os.DirFS(folder), "*.json")
	if err != nil || len(names) == 0 {
		return nil, fmt.Errorf("--payloads must name a folder with .json files: there are none in %s", folder)
	}
	for _, name := range names {
		body, err := fs.ReadFile(os.DirFS(folder), name)
		if err != nil {
			return nil, err
		}
		if len(body) > maxBody || !json.Valid(body) {
			return nil, fmt.Errorf("%s/%s is not JSON of at most %d bytes", folder, name, maxBody)
		}
		add(url.PathEscape(strings.TrimSuffix(name, ".json")), name, string(body)) // a header can hold this id
	}
	return events, nil
}

// storm delivers events, as their senders would and all at once.
type storm struct {
	events []*Event
	url    string // of the receiver
	began  time.Time
	took   time.Duration
	mu     sync.Mutex // for the events' counts, answers and logs, and for what follows
	seen   []observed // of each request
}

// total adds up the counts of a scenario's events, or of all events.
func (s *storm) total(title string) Counts {
	s.mu.Lock()
	defer s.mu.Unlock()
	total := Counts{}
	for _, e := range s.events {
		if title == "" || title == e.title {
			for name, count := range e.Counts {
				total[name] += count
			}
		}
	}
	return total
}

const (
	stormLimit = time.Minute
	stagger    = 35 * time.Millisecond  // between the first deliveries of two events
	backoff    = 100 * time.Millisecond // of a sender. Real ones wait for minutes and hours
)

// run returns when the senders have an answer to every delivery.
func (s *storm) run(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, stormLimit,
		fmt.Errorf("after %v there are deliveries without an answer: try a database that is nearer", stormLimit))
	defer cancel()
	s.began = time.Now()
	defer func() { s.took = time.Since(s.began) }()
	var senders sync.WaitGroup
	for _, e := range s.events {
		senders.Go(func() {
			s.deliver(ctx, e, e.deliveries, e.body)
			s.deliver(ctx, e, e.changed, `{"type":"another"}`)
		})
		_ = pause(ctx, stagger)
	}
	senders.Wait()
	return context.Cause(ctx)
}

// deliver sends an event several times at the same moment. A sender sends again after a 5xx or no answer.
func (s *storm) deliver(ctx context.Context, e *Event, times int, body string) {
	var deliveries sync.WaitGroup
	for n := range times {
		deliveries.Go(func() {
			r := Request{Delivery: n + 1, ChangedBody: body != e.body}
			if r.ChangedBody {
				r.Delivery += e.deliveries
			}
			for lost := e.lost; ctx.Err() == nil; lost = false {
				r.Try++
				r.AnswerLost = lost
				status, retryAfter := s.post(ctx, e, body, r)
				if status != 0 && status < 500 && !lost {
					return
				}
				_ = pause(ctx, max(backoff, retryAfter))
			}
		})
	}
	deliveries.Wait()
}

// post makes one request, and counts what came of it. The status is 0 if there was no answer.
func (s *storm) post(ctx context.Context, e *Event, body string, r Request) (status int, retryAfter time.Duration) {
	outcome, answer := "failed", ""
	s.send(&r)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.url, strings.NewReader(body))
	if err != nil {
		return 0, 0
	}
	request.Header.Set(idHeader, e.ID)
	request.Header.Set(numberHeader, strconv.Itoa(r.Number))
	if response, err := http.DefaultClient.Do(request); err == nil {
		defer func() { _ = response.Body.Close() }()
		text, _ := io.ReadAll(response.Body) // a part of an answer is not equal to the others
		seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
		status, answer, retryAfter = response.StatusCode, string(text), time.Duration(seconds)*time.Second
		switch {
		case status == http.StatusServiceUnavailable || status/100 == 4:
			outcome = "refused"
		case status/100 == 2 && response.Header.Get(replayedHeader) != "":
			outcome = "replayed"
		case status/100 == 2:
			outcome = "effects"
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	e.Counts["deliveries"]++
	e.Counts[outcome]++
	r.Status = status
	s.log(e, r)
	if status/100 == 2 {
		e.accepted[fmt.Sprint(body, status, answer)] = true
	}
	return status, retryAfter
}
