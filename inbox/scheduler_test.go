package inbox

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gorm-idempotency/idempotency/internal/store"
)

const simulatedMaxAttempts = 3

// simulation drives a scheduler as a dispatcher does. The name of an external source begins with "call".
type simulation struct {
	*scheduler

	// table has the messages that are due. Several simulations can share it.
	table dueBySource
	added int
	now   time.Time

	// started has the running attempts, oldest first.
	started      []dueMessage
	polls        []poll
	reservations int
}

func simulate(limits workerLimits, sources ...string) *simulation {
	s := &simulation{scheduler: newScheduler(limits, attemptLimits{simulatedMaxAttempts, simulatedMaxAttempts}), table: make(dueBySource)}
	for _, source := range sources {
		s.addSource(source, kindOf(source))
	}
	return s
}

func kindOf(source string) handlerKind {
	if strings.HasPrefix(source, "call") {
		return external
	}
	return transactional
}

func numbered(prefix string, count int) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprint(prefix, i))
	}
	return names
}

// add adds messages to each source. Their IDs count from 0.
func (s *simulation) add(count int, sources ...string) {
	for _, source := range sources {
		for range count {
			var message dueMessage
			message.Key = store.Key{Source: source, EventID: strconv.Itoa(s.added)}
			s.added++
			s.table[source] = append(s.table[source], message)
		}
		s.markChanged(source)
	}
}

// addCrashed adds a message whose last attempt has ended with its process.
func (s *simulation) addCrashed(source string, attempts int) {
	s.add(1, source)
	message := &s.table[source][len(s.table[source])-1]
	message.Running = true
	message.Attempts = attempts
}

// dispatch polls and starts attempts until the scheduler has nothing more to do.
func (s *simulation) dispatch() {
	for busy := true; busy; {
		busy = s.poll()
		for message, found := s.next(); found; message, found = s.next() {
			busy = true
			if !s.reserve(message) {
				s.finish(message, taken)
				break
			}
			s.started = append(s.started, message)
		}
	}
}

func (s *simulation) poll() bool {
	p, needed := s.nextPoll()
	if !needed {
		return false
	}
	s.now = s.now.Add(time.Microsecond)
	due := make(dueBySource)
	for _, source := range p.sources {
		for _, message := range s.table[source][:min(p.limit, len(s.table[source]))] {
			message.seen = s.now
			due[source] = append(due[source], message)
		}
	}
	s.polls = append(s.polls, p)
	s.finishPoll(p, due)
	return true
}

func (s *simulation) reserve(message dueMessage) bool {
	s.reservations++
	rows := s.table[message.Source]
	i := slices.IndexFunc(rows, func(row dueMessage) bool { return row.MessageID == message.MessageID })
	if i >= 0 {
		copy(rows[1:], rows[:i])
		s.table[message.Source] = rows[1:]
	}
	return i >= 0
}

// complete ends one of the running attempts, and dispatches.
func (s *simulation) complete(index int) dueMessage {
	message := s.started[index]
	s.started = slices.Delete(s.started, index, index+1)
	s.finish(message, deleted)
	s.dispatch()
	return message
}

// drain completes the attempts of the sources with a prefix, while the others hang. It returns their IDs.
func (s *simulation) drain(prefix string) (ids []string) {
	s.dispatch()
	for {
		i := slices.IndexFunc(s.started, func(m dueMessage) bool { return strings.HasPrefix(m.Source, prefix) })
		if i < 0 {
			return ids
		}
		ids = append(ids, s.complete(i).EventID)
	}
}

type attemptsBySource = map[string]int

func (s *simulation) attempts() attemptsBySource {
	attempts := make(attemptsBySource)
	for _, message := range s.started {
		attempts[message.Source]++
	}
	return attempts
}

func (s *simulation) requireAttempts(t *testing.T, want attemptsBySource) {
	t.Helper()
	s.dispatch()
	if got := s.attempts(); !maps.Equal(got, want) {
		t.Fatalf("got the running attempts %v, want %v", got, want)
	}
}

func TestWorkersOfSourcesWithABacklog(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		limits workerLimits
		idle   []string
		want   attemptsBySource
	}{
		"the only source gets all":    {limits: sharedWorkers(4), want: attemptsBySource{"a": 4}},
		"the only call gets all":      {limits: sharedWorkers(4), want: attemptsBySource{"call": 4}},
		"busy sources share equally":  {limits: sharedWorkers(6), want: attemptsBySource{"a": 2, "b": 2, "call": 2}},
		"an idle source keeps one":    {limits: sharedWorkers(4), idle: []string{"b"}, want: attemptsBySource{"a": 3}},
		"an idle call keeps one":      {limits: sharedWorkers(4), idle: []string{"call"}, want: attemptsBySource{"a": 3}},
		"two busy sources leave one":  {limits: sharedWorkers(5), idle: []string{"c"}, want: attemptsBySource{"a": 2, "b": 2}},
		"a call leaves one per kind":  {limits: sharedWorkers(4), idle: []string{"a", "call2"}, want: attemptsBySource{"call": 2}},
		"calls leave a quarter":       {limits: sharedWorkers(40), idle: []string{"a"}, want: attemptsBySource{"call": 30}},
		"a single worker is not kept": {limits: sharedWorkers(1), idle: []string{"a"}, want: attemptsBySource{"call": 1}},
		"the default":                 {limits: separateWorkers(4), want: attemptsBySource{"a": 4, "call": 4, "call2": 4}},
		"the default on SQLite":       {limits: separateWorkers(1), want: attemptsBySource{"a": 1, "call": 1, "call2": 1}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			busy := slices.Sorted(maps.Keys(test.want))
			s := simulate(test.limits, slices.Concat(busy, test.idle)...)
			s.add(100, busy...)
			s.requireAttempts(t, test.want)
		})
	}
}

func TestFreeWorkerGoesToTheSourceWithTheFewestAttempts(t *testing.T) {
	t.Parallel()
	s := simulate(sharedWorkers(6), "slow", "quick")
	s.add(100, "slow", "quick")
	s.dispatch()
	for range 50 {
		s.complete(len(s.started) - 1)
		s.requireAttempts(t, attemptsBySource{"slow": 3, "quick": 3})
	}
}

func TestHangingSourcesDoNotStopAHealthyOne(t *testing.T) {
	t.Parallel()
	for _, limits := range []workerLimits{separateWorkers(4), separateWorkers(1), sharedWorkers(3), sharedWorkers(50)} {
		for healthy, hanging := range map[string][]string{"orders": numbered("call", 300), "call-bank": {"call-mail"}} {
			s := simulate(limits, append([]string{"other", healthy}, hanging...)...)
			s.add(60, hanging...)
			s.dispatch()
			s.add(300, healthy)
			if processed := len(s.drain(healthy)); processed != 300 {
				t.Errorf("with %+v, %d of 300 messages of %q were processed", limits, processed, healthy)
			}
		}
	}
}

func TestSingleWorkerAlternatesSourcesAndKeepsTheirOrder(t *testing.T) {
	t.Parallel()
	s := simulate(sharedWorkers(1), "a", "b", "call")
	for range 200 {
		s.add(1, "a", "b", "call")
	}
	s.dispatch()
	s.table["b"] = slices.Delete(s.table["b"], 1, 2) // Another process takes message 4.
	got := s.drain("")
	if want := []string{"0", "1", "2", "3", "7", "5", "6", "10", "8"}; !slices.Equal(got[:len(want)], want) || len(got) != 599 {
		t.Errorf("got %d messages that begin with %v, want 599 and %v", len(got), got[:len(want)], want)
	}
}

func TestPollIsUsedUpAndIdleSourcesAreNotPolledAgain(t *testing.T) {
	t.Parallel()
	s := simulate(separateWorkers(4), numbered("tenant", 2000)...)
	s.dispatch()
	if len(s.polls) != 20 {
		t.Fatalf("a full poll took %d queries, want 20", len(s.polls))
	}
	s.polls = nil
	s.add(1000, "tenant7")
	processed := len(s.drain(""))
	if got, want := fmt.Sprint(s.polls), fmt.Sprint(slices.Repeat([]poll{{sources: []string{"tenant7"}, limit: 256}}, 4)); got != want || processed != 1000 {
		t.Errorf("got %d messages and the polls %v, want 1000 and %v", processed, got, want)
	}
}

func TestFullPollAdvancesWhileOtherSourcesKeepChanging(t *testing.T) {
	t.Parallel()
	sources := numbered("tenant", 500)
	for _, changing := range []int{1, 200} {
		s := simulate(separateWorkers(4), sources...)
		polled := make(map[string]int)
		const polls = 50
		for i := range polls {
			s.beginFullPoll(s.now) // The interval is shorter than a full poll.
			s.add(0, sources[len(sources)-changing:]...)
			s.poll()
			for _, source := range s.polls[i].sources {
				polled[source]++
			}
		}
		if len(polled) != len(sources) {
			t.Errorf("with %d changing sources, %d of %d were polled", changing, len(polled), len(sources))
		}
		if got := polled["tenant499"]; changing == 1 && got != polls {
			t.Errorf("the only changing source was in %d of %d polls", got, polls)
		}
	}
}

func TestManySourcesShareTheReadAhead(t *testing.T) {
	t.Parallel()
	sources := numbered("tenant", 100)
	s := simulate(separateWorkers(4), sources...)
	s.add(300, sources...)
	s.dispatch()
	for range 2000 {
		s.complete(0)
	}
	if i := slices.IndexFunc(s.polls, func(p poll) bool { return p.limit > 8 }); i >= 0 {
		t.Errorf("got the poll %v, want at most 8 messages of each source", s.polls[i])
	}
}

func TestOldPollIsDiscarded(t *testing.T) {
	t.Parallel()
	s := simulate(sharedWorkers(1), "a")
	s.add(10, "a")
	s.dispatch()
	slices.Reverse(s.table["a"]) // An operator moves message 9 to the front.
	for _, step := range []struct {
		age  time.Duration
		want string
	}{{age: time.Second, want: "1"}, {age: 2 * maxPollAge, want: "9"}} {
		s.beginFullPoll(s.now.Add(step.age))
		s.complete(0)
		if got := s.started[0].EventID; got != step.want {
			t.Errorf("after %v, message %s started, want %s", step.age, got, step.want)
		}
	}
}

func TestMessageThatRemainsIsFoundWithoutAFullPoll(t *testing.T) {
	t.Parallel()
	for _, how := range []ending{deleted, rescheduled, taken, notReserved} {
		s := simulate(sharedWorkers(4), "a")
		s.add(1, "a")
		s.dispatch()
		message := s.started[0]
		s.table["a"] = []dueMessage{message}
		if how == deleted { // It has been added again, before its worker is free.
			s.markChanged("a")
		}
		s.requireAttempts(t, attemptsBySource{"a": 1})

		s.started = nil
		s.finish(message, how)
		s.requireAttempts(t, attemptsBySource{"a": 1})
	}
}

func TestProcessesRarelyCompeteForAMessage(t *testing.T) {
	t.Parallel()
	const messages = 3000
	processes := make([]*simulation, 10)
	for i := range processes {
		processes[i] = simulate(separateWorkers(4), "a")
		processes[i].table = processes[0].table
	}
	processes[0].add(2*messages, "a")
	for i := range messages {
		s := processes[i%len(processes)]
		s.dispatch()
		s.complete(0)
	}
	reservations := 0
	for _, s := range processes {
		reservations += s.reservations
	}
	if reservations > messages*13/10 {
		t.Errorf("%d messages took %d reservations", messages, reservations)
	}
}

func TestLastAttemptAfterACrashStopsOnlyItsOwnKind(t *testing.T) {
	t.Parallel()
	s := simulate(separateWorkers(4), "orders", "call", "call2")
	s.add(1, "call2")
	s.dispatch()
	s.addCrashed("call", simulatedMaxAttempts-1)
	s.add(1, "call")
	s.requireAttempts(t, attemptsBySource{"call2": 1})
	s.complete(0)
	s.requireAttempts(t, attemptsBySource{"call": 1})

	s.addCrashed("orders", 1)
	s.add(500, "orders")
	if processed := len(s.drain("orders")); processed != 500 {
		t.Fatalf("got %d orders, want the 500 that cannot have caused the crash", processed)
	}
	s.complete(0)
	s.beginFullPoll(s.now)
	s.requireAttempts(t, attemptsBySource{"call": 1, "orders": 1})
}

func TestRandomSchedulesKeepTheLimitsAndProcessEverything(t *testing.T) {
	t.Parallel()
	for seed := range uint64(100) {
		random := rand.New(rand.NewPCG(seed, 0))
		limits := []workerLimits{separateWorkers(4), separateWorkers(1), sharedWorkers(1 + random.IntN(8))}[seed%3]
		sources := append(numbered("a", 1+random.IntN(5)), numbered("call", random.IntN(20))...)
		s := simulate(limits, sources...)
		processed := 0
		for range 200 {
			source := sources[random.IntN(len(sources))]
			switch action := random.IntN(20); {
			case action == 0:
				s.addCrashed(source, 1+random.IntN(simulatedMaxAttempts))
			case action < 6:
				s.add(random.IntN(10), source)
			case len(s.started) > 0:
				s.complete(random.IntN(len(s.started)))
				processed++
			}
			s.dispatch()
			if s.breaksARule() {
				t.Fatalf("seed %d: got the attempts %v with %+v", seed, s.attempts(), limits)
			}
		}
		for more := 1; more > 0; processed += more {
			s.beginFullPoll(s.now)
			more = len(s.drain(""))
		}
		if processed != s.added {
			t.Fatalf("seed %d: %d of %d messages were processed", seed, processed, s.added)
		}
	}
}

func (s *simulation) breaksARule() bool {
	var perKind [handlerKinds]int
	crashed := 0
	for _, message := range s.started {
		perKind[kindOf(message.Source)]++
		if message.Running {
			crashed++
		}
	}
	perSource := s.attempts()
	return slices.ContainsFunc(s.started, func(message dueMessage) bool {
		kind := kindOf(message.Source)
		exceedsALimit := len(s.started) > s.limits.total || perKind[kind] > s.limits.perKind[kind] || perSource[message.Source] > s.limits.perSource
		callsHaveAll := s.limits.total > 1 && perKind[external] == s.limits.total
		isNotAlone := s.mustRunAlone(message) && (perKind[kind] > 1 || crashed > 1)
		return exceedsALimit || callsHaveAll || isNotAlone
	})
}
