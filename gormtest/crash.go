package gormtest

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"

	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

// maxRequests limits the database requests of one delivery. More indicate a loop, or would make the test too slow.
const maxRequests = 200

// CrashPoints tests that a handler processes an event exactly once, wherever its database connection breaks. Unlike in
// a real crash, the process keeps its memory.
//
// It breaks the connection twice for each database request of a delivery: before the server receives the request, and
// after the server has executed it, so that the reply is lost. This includes a COMMIT with an unknown outcome. Each
// crash uses a new event, which is then redelivered. Pings are not interrupted. The test passes if:
//
//   - the interrupted delivery returned an error, or its key was committed;
//   - the retry succeeds, and a further duplicate gets the same response and changes nothing;
//   - some event changes a row or stores a response with Respond, or [WithoutRows] is set;
//   - the event changed as many rows as an event without a crash, both inside and outside the handler's transaction.
//
// This finds writes that survive a rollback, such as those on another connection. It also finds writes after the
// commit, which a crash loses because the retry is a replay. If that loss is acceptable, pass the table to
// [WithExempt]. The requirements for db and deliver are the same as for [Hammer].
//
// Seed data for enough events: about twice as many as a delivery makes requests. CrashPoints stops, and passes, at the first
// event that ends before its crash, as one without its data can. It logs the number of crashes.
func CrashPoints(t testing.TB, db *gorm.DB, deliver Deliver, opts ...Option) {
	t.Helper()
	h := newHarness(t, db, deliver, opts)
	defer h.close()

	// Event 1 is the baseline for the others, because event 0 may behave differently on empty tables.
	response, _ := h.deliverNew(0)
	h.requireReplay(0, response)
	response, baseline := h.deliverNew(1)
	h.requireReplay(1, response)
	h.requireSomeChange(response)

	const firstCrashedEvent = 2
	crashes := 0
	for request := 1; request <= maxRequests; request++ {
		for _, timing := range []crashTiming{crashBefore, crashAfter} {
			plan := &crashPlan{requestsLeft: request, timing: timing}
			if !h.checkCrash(firstCrashedEvent+crashes, plan, baseline) {
				t.Logf("gormtest: tested %d crash points; each event was processed exactly once", crashes)
				return
			}
			crashes++
		}
	}
	t.Fatalf("gormtest: a delivery makes more than %d database requests: check for a loop, or test a smaller event", maxRequests)
}

// checkCrash delivers an event with a crash, redelivers it, and compares its changes with the baseline. It returns
// false if the delivery ended before the planned request.
func (h *harness) checkCrash(event int, plan *crashPlan, baseline changeSet) (crashed bool) {
	h.t.Helper()
	h.setCrashPlan(plan)
	quiet := h.db.Session(&gorm.Session{Logger: logger.Discard}) // GORM's errors would bury the test's own output.
	response, err := h.deliver(quiet, event)
	h.setCrashPlan(nil)
	if isFatal(err) {
		h.t.Fatalf("gormtest: event %d failed when the connection broke %s: %v", event, plan.location, err)
	}
	if plan.location == "" {
		return false
	}

	succeeded := err == nil
	changes := h.collectChanges()
	if succeeded && changes.claims() == 0 {
		h.t.Fatalf("gormtest: event %d was acknowledged but not committed when the connection broke %s\n"+
			"report success only if Idempotent or Do returns no error", event, plan.location)
	}
	retryResponse := h.mustDeliver(event, "retried because the connection broke "+plan.location)
	if succeeded {
		h.requireSameResponse(event, response, retryResponse)
	}
	changes = append(changes, h.collectChanges()...)
	h.requireBaselineCounts(event, plan, changes, baseline)
	h.requireReplay(event, retryResponse)
	return true
}

// requireBaselineCounts fails the test unless a crashed event has as many changes of each kind as the baseline.
func (h *harness) requireBaselineCounts(event int, plan *crashPlan, changes, baseline changeSet) {
	h.t.Helper()
	got := changes.counts()
	want := baseline.counts()
	kinds := slices.Collect(maps.Keys(slices.Concat(changes, baseline).counts()))
	slices.SortFunc(kinds, func(a, b changeKind) int { return cmp.Compare(a.String(), b.String()) })
	for _, kind := range kinds {
		if got[kind] != want[kind] {
			h.t.Fatalf("gormtest: event %d was retried because the connection broke %s\n%s: got %d, want %d as without a crash%s\n%s",
				event, plan.location, kind, got[kind], want[kind], h.describeOutsideWrites(changes), crashAdvice(kind, got[kind], want[kind]))
		}
	}
}

// crashAdvice explains the likely cause of a count that differs from the baseline.
func crashAdvice(kind changeKind, got, want int) string {
	switch {
	case !kind.outsideClaimTx:
		return "keep the handler's state in the database, not in memory, and seed enough data for all events, such as stock"
	case got > want:
		return "the write was not rolled back: make it inside the handler, using tx or GORM with the handler's context"
	default:
		return "a write after the commit is lost in a crash, because the retry is a replay: " +
			"move it into the handler, or pass its table to WithExempt"
	}
}

// errBroken is the error of the request that is interrupted.
var errBroken = errors.New("gormtest: simulated connection failure")

// crashTiming is when a connection breaks, relative to a request.
type crashTiming string

const (
	noCrash     crashTiming = ""
	crashBefore crashTiming = "before" // The server does not receive the request.
	crashAfter  crashTiming = "after"  // The server executes the request, and its reply is lost.
)

// crashPlan is a plan to break a connection once.
type crashPlan struct {
	// requestsLeft counts down with each request. The one that takes it to zero crashes.
	requestsLeft int

	timing crashTiming

	// location describes the request that crashed. It is "" until then.
	location string
}

func (r *Recorder) setCrashPlan(plan *crashPlan) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.crashPlan = plan
}

// countRequest counts the most recently recorded statement towards the planned crash. It returns when the connection
// must break, or noCrash.
func (r *Recorder) countRequest() crashTiming {
	r.mu.Lock()
	defer r.mu.Unlock()
	plan := r.crashPlan
	if plan == nil {
		return noCrash
	}
	plan.requestsLeft--
	if plan.requestsLeft != 0 {
		return noCrash
	}
	last := r.statements[len(r.statements)-1]
	plan.location = fmt.Sprintf("%s %s (%s)", plan.timing, abbreviate(last.Text), last.Caller)
	return plan.timing
}
