package inbox

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// poll asks for the oldest messages that are due. It reads no payloads and reserves nothing, so its result is only a list
// of candidates.
type poll struct {
	sources []string

	// limit is the number of messages to read of each source.
	limit int
}

const (
	// pollTimeout ends a query whose connection no longer responds.
	pollTimeout = 30 * time.Second

	// maxPollAge is how long the result of a poll is used. A slow source would otherwise take many minutes to notice that an
	// operator has moved a message to the front.
	maxPollAge = 10 * time.Second
)

// pollLimit returns how many messages to read of each of several sources. A poll can be expensive: while a long transaction
// is open, it passes every row that has been deleted since. So it reads far ahead, and the sources share that allowance. The
// limit is part of the statement, which drivers cache, so it is a power of two.
func pollLimit(workers, sources int) int {
	const (
		perWorker = 64
		lowest    = 8
		highest   = 1024
	)
	allowance := min(perWorker*workers, highest)
	limit := highest
	for limit > lowest && limit*sources > allowance {
		limit /= 2
	}
	return limit
}

// dueMessage is a message that a poll has found.
type dueMessage struct {
	store.DueMessage

	// seen is the process's time when the poll returned.
	seen time.Time
}

// serverTime returns the current time by the database's clock. It is late by at most the duration of the poll.
func (m dueMessage) serverTime() time.Time { return m.ReadAt.Add(time.Since(m.seen)) }

// dueBySource is the result of a poll. Each list has at least one message, and begins with the oldest.
type dueBySource map[string][]dueMessage

func (in *Inbox) findDue(ctx context.Context, p poll) (dueBySource, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	due := make(dueBySource)
	for sources := range slices.Chunk(p.sources, store.MaxDueSources) {
		rows, err := in.messages.Due(ctx, in.executor(), sources, p.limit)
		if err != nil {
			return nil, err
		}
		seen := time.Now()
		for _, row := range rows {
			due[row.Source] = append(due[row.Source], dueMessage{DueMessage: row, seen: seen})
		}
	}
	for _, messages := range due {
		slices.SortStableFunc(messages, func(a, b dueMessage) int { return a.RunAt.Compare(b.RunAt) })
	}
	if len(due) > 0 {
		in.preallocate(ctx)
	}
	return due, nil
}

// preallocate prepares the table before the first attempt. Messages are processed without that too, so it only logs an error.
func (in *Inbox) preallocate(ctx context.Context) {
	if in.preallocated.Load() {
		return
	}
	err := in.messages.Preallocate(ctx, in.executor())
	if tryAgain := ctx.Err() != nil || idempotency.Transient(err); tryAgain {
		return
	}
	in.preallocated.Store(true)
	if err != nil {
		in.db.Logger.Warn(ctx, "%s; a backlog may be processed slowly until the table is analyzed", err.Error())
	}
}

// wakeups collects the sources that this process has changed, so that the workers find their messages without waiting for
// Config.PollInterval.
//
// database/sql does not report when the application commits its own transaction. While such a transaction has a message
// that no poll has found, its source is polled frequently. Those polls slow down as the message ages, because it may have been
// rolled back.
type wakeups struct {
	// signal has a value after any change.
	signal chan struct{}

	mu       sync.Mutex
	changed  map[string]bool
	expected map[string]*expectation
}

// expectation has the messages of one source that may not have been committed yet.
type expectation struct {
	// messages is not empty, and ends with the newest.
	messages []expectedMessage
	nextPoll time.Time
}

type expectedMessage struct {
	id    store.MessageID
	added time.Time
}

const (
	// shortestPoll is the delay of the first polls for an expected message. Later ones wait for a tenth of its age.
	shortestPoll = 5 * time.Millisecond

	// maxExpected and maxExpectedAge limit the expected messages of a source. A full poll finds any others.
	maxExpected    = 32
	maxExpectedAge = time.Minute
)

func newWakeups() *wakeups {
	return &wakeups{signal: make(chan struct{}, 1), changed: make(map[string]bool), expected: make(map[string]*expectation)}
}

// wake causes a poll of some sources.
func (w *wakeups) wake(sources ...string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, source := range sources {
		w.changed[source] = true
	}
	w.notify()
}

// expect causes frequent polls of a message's source, until one finds the message.
func (w *wakeups) expect(id store.MessageID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	e := w.expected[id.Source]
	if e == nil {
		e = &expectation{}
		w.expected[id.Source] = e
	}
	if len(e.messages) == maxExpected {
		e.messages = slices.Delete(e.messages, 0, 1)
	}
	now := time.Now()
	e.messages = append(e.messages, expectedMessage{id: id, added: now})
	e.nextPoll = now
	w.notify()
}

func (w *wakeups) notify() {
	select {
	case w.signal <- struct{}{}:
	default:
	}
}

// found ends the expectation of the messages that a poll has returned.
func (w *wakeups) found(due dueBySource) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for source, messages := range due {
		e := w.expected[source]
		if e == nil {
			continue
		}
		for _, message := range messages {
			e.messages = slices.DeleteFunc(e.messages, func(m expectedMessage) bool { return m.id == message.MessageID })
		}
		if len(e.messages) == 0 {
			delete(w.expected, source)
		}
	}
}

// take returns the sources to poll now.
func (w *wakeups) take(now time.Time) []string {
	w.mu.Lock()
	defer w.mu.Unlock()
	sources := slices.Collect(maps.Keys(w.changed))
	clear(w.changed)
	for source, e := range w.expected {
		if now.Before(e.nextPoll) {
			continue
		}
		sources = append(sources, source)
		age := now.Sub(e.messages[len(e.messages)-1].added)
		e.nextPoll = now.Add(max(age/10, shortestPoll))
		if age > maxExpectedAge {
			delete(w.expected, source)
		}
	}
	return sources
}

// nextPoll returns the time of the next poll for an expected message, or latest if that is earlier.
func (w *wakeups) nextPoll(latest time.Time) time.Time {
	w.mu.Lock()
	defer w.mu.Unlock()
	next := latest
	for _, e := range w.expected {
		if e.nextPoll.Before(next) {
			next = e.nextPoll
		}
	}
	return next
}
