//go:build unix

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"time"
)

// send delivers events until ctx is done.
func (s *storm) send(ctx context.Context, random *rand.Rand) {
	patterns := slices.Sorted(maps.Keys(writePatterns))
	faultNames := slices.Sorted(maps.Keys(s.database.handlerFaults))
	for ctx.Err() == nil {
		e := s.nextEvent(random)
		d := delivery{Event: e.name, Body: "body", Pattern: patterns[random.IntN(len(patterns))]}
		if strings.HasSuffix(e.name, "7") && random.IntN(3) == 0 {
			d.Body = "changed"
		}
		if random.IntN(50) == 0 {
			d.HandlerFault = faultNames[random.IntN(len(faultNames))]
		}
		timeout := 5 * time.Second
		if random.IntN(1000) == 0 {
			timeout = rand.N(20 * time.Millisecond)
			s.count("sender disconnected")
		}
		s.deliver(rand.IntN(len(s.workers)), e, d, timeout)
	}
}

// nextEvent chooses an event to deliver. An event that has succeeded is eventually replaced with a new one, unless its
// source is the short-lived one.
func (s *storm) nextEvent(random *rand.Rand) *event {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot := max(0, random.IntN(2*openEvents)-openEvents) // Half of all deliveries go to the first event.
	source := longLived
	if slot >= openEvents-4 {
		source = shortLived
	}
	e := s.open[slot]
	replaceable := e != nil && e.succeeded() && source == longLived
	if e == nil || (replaceable && random.IntN(6) == 0) {
		e = &event{name: fmt.Sprintf("%s-%d", source, len(s.events))}
		s.events = append(s.events, e)
		s.open[slot] = e
	}
	return e
}

// settle redelivers an event until it succeeds. It is called after the faults have stopped.
func (s *storm) settle(ctx context.Context, worker int, e *event, pattern string) {
	deadline := time.Now().Add(recoveryTimeout)
	for !e.succeeded() && ctx.Err() == nil && time.Now().Before(deadline) {
		for _, body := range []string{"body", "changed"} { // Either body may have claimed the key.
			s.deliver(worker, e, delivery{Event: e.name, Body: body, Pattern: pattern}, 5*time.Second)
		}
	}
}

// checkLiveness delivers a new event to a worker with each write pattern. Without it, a pattern that always fails or a
// worker that hangs would go unnoticed, because the others do the work.
func (s *storm) checkLiveness(ctx context.Context, worker int) {
	for pattern := range writePatterns {
		e := &event{name: fmt.Sprint(longLived, "-", pattern, "-", worker)}
		s.settle(ctx, worker, e, pattern)
		if !e.succeeded() {
			s.violated("%s: no delivery succeeded, even after the faults had stopped", e.name)
			return
		}
		s.mu.Lock()
		s.events = append(s.events, e)
		s.mu.Unlock()
	}
}

// deliver sends one delivery, and records what the sender observes.
func (s *storm) deliver(worker int, e *event, d delivery, timeout time.Duration) {
	target := s.workers[worker].Load()
	// Skip a busy worker, as a load balancer would, so that the senders continue while one worker is stuck.
	if target == nil || target.busy.Load() > senders/3 {
		time.Sleep(5 * time.Millisecond)
		return
	}
	target.busy.Add(1)
	c := call{pattern: d.Pattern, body: d.Body, began: time.Since(s.began)}
	r := post(target.address, d, timeout)
	target.busy.Add(-1)
	c.outcome = r.Outcome
	c.ended = time.Since(s.began)
	if c.succeeded() {
		c.response = string(r.Result.Body)
		if r.Result.Status != http.StatusCreated || !slices.Equal(r.Result.Header["Token"], []string{c.response}) {
			s.violated("%s: the response has the wrong status or header: %+v", e.name, r.Result)
		}
	}
	if c.outcome == executed && !s.asyncCommit {
		s.checkCommitted(e, c)
	}
	s.mu.Lock()
	e.calls = append(e.calls, c)
	s.mu.Unlock()
	if c.outcome == failed { // The sender backs off before it retries.
		time.Sleep(rand.N(300 * time.Millisecond))
	}
}

// post sends a delivery to a worker. The outcome is unknown if no reply arrives.
func post(address string, d delivery, timeout time.Duration) reply {
	var body bytes.Buffer
	_ = json.NewEncoder(&body).Encode(d)
	client := http.Client{Timeout: timeout}
	r := reply{Outcome: unknown}
	response, err := client.Post(address, "application/json", &body)
	if err != nil {
		return r
	}
	_ = json.NewDecoder(response.Body).Decode(&r)
	_ = response.Body.Close()
	return r
}

// checkCommitted verifies that the writes of an executed call are visible to other connections.
func (s *storm) checkCommitted(e *event, c call) {
	var exists bool
	err := withRetry(func() error {
		return s.orm.Raw(`SELECT EXISTS (SELECT 1 FROM orders WHERE token = ?)`, c.response).Row().Scan(&exists)
	})
	switch {
	case err != nil:
		s.violated("%s: could not verify that the writes for response %q were committed: %v", e.name, c.response, err)
	case !exists:
		s.violated("%s: got response %q, but the handler's writes are not committed", e.name, c.response)
	}
}
