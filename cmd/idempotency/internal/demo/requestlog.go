package demo

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency"
)

// Request is one HTTP request of a delivery, as seen by the sender and by the library. Times are in milliseconds since
// the burst started.
type Request struct {
	// Number orders all requests by the time they were sent.
	Number int `json:"number"`
	// Delivery numbers the deliveries of an event, and Try the attempts of a delivery.
	Delivery     int     `json:"delivery"`
	Try          int     `json:"try"`
	ChangedBody  bool    `json:"changed_body,omitempty"`
	ResponseLost bool    `json:"answer_lost,omitempty"`
	Sent         float64 `json:"sent_ms"`
	// Waited is the time spent waiting for another request of the same event.
	Waited float64 `json:"waited_ms"`
	// Ended is when the receiver finished the request.
	Ended float64 `json:"ended_ms"`
	// Took is the time until the sender had a response.
	Took    float64          `json:"took_ms"`
	Outcome idempotency.Kind `json:"outcome"`
	// Status is 0 if there was no response.
	Status int `json:"status"`
}

// countNames maps the library's outcomes to keys of [Counts]. Failures are counted by the senders instead.
var countNames = map[idempotency.Kind]string{
	idempotency.Executed: "executed", idempotency.Replayed: "replays", idempotency.InFlight: "in_flight", idempotency.Mismatch: "mismatches",
}

// observation is what the library reported about a request, and when.
type observation struct {
	idempotency.Observation

	at time.Time
}

// numberHeader carries Request.Number to the receiver. Real providers send no such header.
const numberHeader = "X-Demo-Request"

type numberKey struct{}

// withRequestNumber stores the request's number in its context, for observe.
func withRequestNumber(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		number, _ := strconv.Atoi(r.Header.Get(numberHeader)) // It is 0 for a request from curl.
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), numberKey{}, number)))
	})
}

// observe is the receiver's Config.Observe.
func (b *burst) observe(ctx context.Context, o idempotency.Observation) {
	b.mu.Lock()
	defer b.mu.Unlock()
	number, _ := ctx.Value(numberKey{}).(int)
	if number > 0 && number <= len(b.observations) {
		b.observations[number-1] = observation{Observation: o, at: time.Now()}
	}
}

func (b *burst) millisSinceStart(at time.Time) float64 {
	return float64(at.Sub(b.start)) / float64(time.Millisecond)
}

// register assigns a request its number and send time.
func (b *burst) register(r *Request) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.observations = append(b.observations, observation{})
	r.Number = len(b.observations)
	r.Sent = b.millisSinceStart(time.Now())
}

// logLocked records a finished request. The caller must hold b.mu.
func (b *burst) logLocked(e *Event, r Request) {
	now := time.Now()
	o := b.observations[r.Number-1]
	if o.at.IsZero() { // The request did not reach the library.
		o = observation{Observation: idempotency.Observation{Kind: idempotency.Failed}, at: now}
	}
	r.Took = b.millisSinceStart(now) - r.Sent
	r.Ended = b.millisSinceStart(o.at)
	r.Outcome = o.Kind
	r.Waited = float64(o.Waited) / float64(time.Millisecond)
	e.Log = append(e.Log, r)
	e.Counts["requests"]++
	if r.ResponseLost && isSuccess(r.Status) {
		e.Counts["answers_lost"]++
	}
	if name, ok := countNames[r.Outcome]; ok {
		e.Counts[name]++
	}
}

// MarshalJSON writes the counts both under "counts" and at the top level, where scripts for earlier versions expect
// them.
func (e *Event) MarshalJSON() ([]byte, error) {
	fields := map[string]any{"in_flight": 0, "mismatches": 0, "failed": 0, "answers_lost": 0}
	for name, count := range e.Counts {
		fields[name] = count
	}
	slices.SortFunc(e.Log, func(a, b Request) int { return cmp.Compare(a.Ended, b.Ended) })
	maps.Copy(fields, map[string]any{
		"source":            source,
		"event_id":          e.ID,
		"kind":              e.kind,
		"scenario":          e.Scenario,
		"ok":                e.ok,
		"answers_identical": len(e.accepted) == 1,
		"deliveries":        e.deliveries + e.changed,
		"counts":            e.Counts,
		"log":               e.Log,
	})
	return json.Marshal(fields)
}
