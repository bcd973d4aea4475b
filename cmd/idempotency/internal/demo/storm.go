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

// scenario describes how an event is delivered, and what goes wrong.
type scenario struct {
	title string
	// deliveries is the number of concurrent deliveries. Each is retried until the sender gets a response.
	deliveries int
	// changed is the number of later deliveries with a different body.
	changed int
	// losesResponses makes the sender discard the first response to each delivery.
	losesResponses bool

	// firstRun injects a fault into the handler's first run, after it has written its rows.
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
		firstRun: func(ctx context.Context) error { return sleep(ctx, receiverWait*3/2) },
	},
	{title: "the answers get lost", deliveries: 7, losesResponses: true},
	{title: "the body changes later", deliveries: 5, changed: 3},
}

// Event is a webhook event, which is delivered many times.
type Event struct {
	ID       string    `json:"event_id"`
	Scenario string    `json:"scenario"`
	Counts   Counts    `json:"counts"`
	Log      []Request `json:"log"`

	scenario
	kind     string // This is the type in the body, or the file name.
	ok       bool
	body     string
	runs     atomic.Int32    // This counts the runs of the handler.
	accepted map[string]bool // This is the set of distinct pairs of accepted body and response.
}

// Counts holds the named counters of one event, or their sums over several events. The table shows some of them.
type Counts map[string]int

// loadEvents creates an event from each JSON file in dir, or six events per scenario if dir is empty. Scenarios are
// assigned in rotation.
func loadEvents(dir string, seed uint64) (events []*Event, err error) {
	add := func(id, kind, body string) {
		s := scenarios[len(events)%len(scenarios)]
		events = append(events, &Event{
			ID: id, Scenario: s.title, Counts: Counts{"events": 1}, scenario: s, kind: kind, body: body, accepted: map[string]bool{},
		})
	}
	if dir == "" {
		for n := range 6 * len(scenarios) {
			add(fmt.Sprintf("evt_%d_%d", seed, n+1), "order.paid", `{"type":"order.paid"}`)
		}
		return events, nil
	}
	names, err := fs.Glob(os.DirFS(dir), "*.json")
	if err != nil || len(names) == 0 {
		return nil, fmt.Errorf("--payloads must name a folder with .json files: there are none in %s", dir)
	}
	for _, name := range names {
		body, err := fs.ReadFile(os.DirFS(dir), name)
		if err != nil {
			return nil, err
		}
		if len(body) > maxBody || !json.Valid(body) {
			return nil, fmt.Errorf("%s/%s is not JSON of at most %d bytes", dir, name, maxBody)
		}
		add(url.PathEscape(strings.TrimSuffix(name, ".json")), name, string(body)) // The ID must be valid in a header.
	}
	return events, nil
}

// storm is a burst of concurrent duplicate deliveries, which imitates the retries of webhook providers.
type storm struct {
	events []*Event
	url    string // This is the receiver's URL.
	start  time.Time
	took   time.Duration

	// mu guards observations, and each event's Counts, Log and accepted.
	mu sync.Mutex
	// observations has one entry per request, at index Request.Number-1.
	observations []observation
}

// total sums the counts of the events in the scenario with the given title, or of all events if title is empty.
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
	stormTimeout = time.Minute
	stagger      = 35 * time.Millisecond  // This is the delay between the first deliveries of consecutive events.
	backoff      = 100 * time.Millisecond // This is the delay before a retry. Real providers wait minutes or hours.
)

// run delivers all events, and returns when every delivery has received a response.
func (s *storm) run(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, stormTimeout,
		fmt.Errorf("after %v there are deliveries without an answer: try a database that is nearer", stormTimeout))
	defer cancel()
	s.start = time.Now()
	defer func() { s.took = time.Since(s.start) }()
	var senders sync.WaitGroup
	for _, e := range s.events {
		senders.Go(func() {
			s.deliver(ctx, e, e.deliveries, e.body)
			s.deliver(ctx, e, e.changed, `{"type":"another"}`)
		})
		_ = sleep(ctx, stagger)
	}
	senders.Wait()
	return context.Cause(ctx)
}

// deliver makes several concurrent deliveries of an event.
func (s *storm) deliver(ctx context.Context, e *Event, times int, body string) {
	var deliveries sync.WaitGroup
	for n := range times {
		r := Request{Delivery: n + 1, ChangedBody: body != e.body}
		if r.ChangedBody {
			r.Delivery += e.deliveries
		}
		deliveries.Go(func() { s.postWithRetry(ctx, e, body, r) })
	}
	deliveries.Wait()
}

// postWithRetry makes one delivery. Like a real provider, it retries after a 5xx response or no response.
func (s *storm) postWithRetry(ctx context.Context, e *Event, body string, r Request) {
	for ctx.Err() == nil {
		r.Try++
		r.ResponseLost = e.losesResponses && r.Try == 1
		got := s.post(ctx, e, body, r)
		received := got.status != 0 && !r.ResponseLost
		if received && got.status < http.StatusInternalServerError {
			return
		}
		_ = sleep(ctx, max(backoff, got.retryAfter))
	}
}

// post sends one request and records its outcome.
func (s *storm) post(ctx context.Context, e *Event, body string, r Request) response {
	s.register(&r)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.url, strings.NewReader(body))
	if err != nil {
		return response{}
	}
	request.Header.Set(idHeader, e.ID)
	request.Header.Set(numberHeader, strconv.Itoa(r.Number))
	got := roundTrip(request)
	r.Status = got.status

	s.mu.Lock()
	defer s.mu.Unlock()
	e.Counts["deliveries"]++
	e.Counts[got.countName()]++
	s.logLocked(e, r)
	if isSuccess(got.status) {
		e.accepted[fmt.Sprint(body, got.status, got.body)] = true
	}
	return got
}

// response is what a sender received. The zero value means that there was no response.
type response struct {
	status     int
	body       string
	replayed   bool
	retryAfter time.Duration
}

func roundTrip(request *http.Request) response {
	resp, err := http.DefaultClient.Do(request)
	if err != nil {
		return response{}
	}
	defer func() { _ = resp.Body.Close() }()
	body, _ := io.ReadAll(resp.Body) // A truncated body is detected, because it differs from the other responses.
	seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
	return response{
		status:     resp.StatusCode,
		body:       string(body),
		replayed:   resp.Header.Get(replayedHeader) != "",
		retryAfter: time.Duration(seconds) * time.Second,
	}
}

// countName returns the key of [Counts] under which the response is counted.
func (r response) countName() string {
	switch {
	case r.status == http.StatusServiceUnavailable || r.status/100 == 4:
		return "refused"
	case isSuccess(r.status) && r.replayed:
		return "replayed"
	case isSuccess(r.status):
		return "effects"
	}
	return "failed"
}

func isSuccess(status int) bool { return status/100 == 2 }
