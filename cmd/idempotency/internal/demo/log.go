package demo

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/gorm-idempotency/idempotency"
)

// Request is one of a delivery's, as its sender and the library saw it. Times are in milliseconds, since the storm
// began.
type Request struct {
	Number      int              `json:"number"`   // in the order of sending
	Delivery    int              `json:"delivery"` // of the event
	Try         int              `json:"try"`      // of the delivery
	ChangedBody bool             `json:"changed_body,omitempty"`
	AnswerLost  bool             `json:"answer_lost,omitempty"`
	Sent        float64          `json:"sent_ms"`
	Waited      float64          `json:"waited_ms"` // for another request of the event
	Ended       float64          `json:"ended_ms"`  // at the receiver
	Took        float64          `json:"took_ms"`   // until the sender had an answer
	Outcome     idempotency.Kind `json:"outcome"`
	Status      int              `json:"status"` // 0: no answer
}

// counted names the counts of what the library did. Failures are counted by their senders.
var counted = map[idempotency.Kind]string{
	idempotency.Executed: "executed", idempotency.Replayed: "replays", idempotency.InFlight: "in_flight", idempotency.Mismatch: "mismatches",
}

// observed is what the library told of a request, and when.
type observed struct {
	idempotency.Observation

	at time.Time
}

// numberHeader tells the receiver which request one is. A real sender has no such thing.
const numberHeader = "X-Demo-Request"

type numberKey struct{}

// numbered has observe find a request's number in the context.
func numbered(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		number, _ := strconv.Atoi(r.Header.Get(numberHeader)) // 0: it came from curl
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), numberKey{}, number)))
	})
}

// observe is the receiver's Config.Observe.
func (s *storm) observe(ctx context.Context, o idempotency.Observation) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if number, _ := ctx.Value(numberKey{}).(int); number > 0 && number <= len(s.seen) {
		s.seen[number-1] = observed{o, time.Now()}
	}
}

func (s *storm) since(at time.Time) float64 {
	return float64(at.Sub(s.began)) / float64(time.Millisecond)
}

// send gives a request its number.
func (s *storm) send(r *Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen = append(s.seen, observed{})
	r.Number, r.Sent = len(s.seen), s.since(time.Now())
}

// log enters a request that has ended. The caller holds the lock.
func (s *storm) log(e *Event, r Request) {
	now, o := time.Now(), s.seen[r.Number-1]
	if o.at.IsZero() { // it did not get as far as the library
		o = observed{idempotency.Observation{Kind: idempotency.Failed}, now}
	}
	r.Took, r.Ended, r.Outcome = s.since(now)-r.Sent, s.since(o.at), o.Kind
	r.Waited = float64(o.Waited) / float64(time.Millisecond)
	e.Log = append(e.Log, r)
	e.Counts["requests"]++
	if r.AnswerLost && r.Status/100 == 2 {
		e.Counts["answers_lost"]++
	}
	if name := counted[r.Outcome]; name != "" {
		e.Counts[name]++
	}
}

// MarshalJSON writes the counts twice, because scripts of earlier versions look for them beside the event's id.
func (e *Event) MarshalJSON() ([]byte, error) {
	members := map[string]any{"in_flight": 0, "mismatches": 0, "failed": 0, "answers_lost": 0}
	for name, count := range e.Counts {
		members[name] = count
	}
	slices.SortFunc(e.Log, func(a, b Request) int { return cmp.Compare(a.Ended, b.Ended) })
	for name, value := range map[string]any{
		"source": source, "event_id": e.ID, "kind": e.kind, "scenario": e.Scenario, "ok": e.ok, "answers_identical": len(e.accepted) == 1,
		"deliveries": e.deliveries + e.changed, "counts": e.Counts, "log": e.Log,
	} {
		members[name] = value
	}
	return json.Marshal(members)
}
