package gormtest

import (
	"math/rand/v2"
	"strings"
	"sync"
	"testing"

	"gorm.io/gorm"
)

// Hammer delivers events as senders at their worst do, and fails the test where the effect of one did not happen
// exactly once:
//
//  1. event 0 alone, twice: the second delivery must change nothing and get the first one's answer;
//  2. a storm: each event 10 times, in random order, 50 deliveries at a time, after which there have to be as many
//     keys as events;
//  3. each event once more: again nothing may change, and the answer has to be the one that was given in the storm.
//
// db is a handle on a database of the test's own, with the plugin and the application's tables: that of [Open], one
// opened on [DSN], or one on SQLite or MySQL. While Hammer works it needs the right to create a schema or table, and
// triggers, by which it notes each row that changes. They are gone afterwards, and the events' rows and keys stay.
//
// It also fails if no event has changed a row or got an answer by Respond, unless [WithoutRows] says that this is
// meant.
//
// A delivery that is refused during the storm is made again. One that panics, leaves its goroutine, does not return
// within [WithTimeout] or leaves goroutines running fails the test.
//
// Hammer does not see a write that leaves the handler's transaction and is made once: [CrashPoints] and [Record] do.
func Hammer(t testing.TB, db *gorm.DB, deliver Deliver, opts ...Option) (report HammerReport) {
	t.Helper()
	tr := newTrial(t, db, report.count(deliver), opts)
	defer tr.close()
	answer, alone := tr.first(0)
	tr.again(0, answer)
	answers := tr.storm()
	for event := range tr.events {
		if _, answered := answers[event]; !answered {
			answers[event] = tr.mustDeliver(event, "delivered once more after the storm")
		}
	}
	answers[0] = answer

	done := tr.effect()
	tr.requireChange(answer)
	if report.Keys = len(alone.keys()) + len(done.keys()); report.Keys < tr.events {
		t.Fatalf("gormtest: %d events claimed %d keys: each has to claim a key of its own: take source and id from the event",
			tr.events, report.Keys)
	}
	once := alone.counts()
	for what, n := range done.counts() {
		if strings.HasSuffix(what, outside) && n > once[what]*(tr.events-1) {
			t.Fatalf("gormtest: a storm of %d events changed %d %s, and event 0 alone %d: write inside the handler%s",
				tr.events, n, what, once[what], tr.describe(done))
		}
	}
	for event := range tr.events {
		tr.again(event, answers[event])
	}
	report.Ran = int(tr.claimed.Load())
	return report
}

// storm delivers every event many times, all of them mixed, and returns the first answer that each was given.
func (tr *trial) storm() map[int]string {
	tr.t.Helper()
	next := make(chan int, tr.events*tr.deliveries)
	for _, delivery := range rand.Perm(cap(next)) { //nolint:gosec // an order is no secret
		next <- delivery % tr.events
	}
	close(next)
	var (
		mu      sync.Mutex
		answers = make(map[int]string)
		broken  error
		group   sync.WaitGroup
	)
	send := func(event int) (goOn bool) {
		answer, err := tr.deliver(tr.db, event)
		mu.Lock()
		defer mu.Unlock()
		if _, known := answers[event]; err == nil && !known {
			answers[event] = answer
		}
		if isFault(err) {
			broken = err
		}
		return broken == nil
	}
	for range tr.senders {
		group.Go(func() {
			for event := range next {
				if !send(event) {
					return
				}
			}
		})
	}
	group.Wait()
	if broken != nil {
		tr.t.Fatalf("gormtest: a delivery in the storm failed: %v", broken)
	}
	return answers
}
