package inbox

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gorm-idempotency/idempotency"
	"github.com/gorm-idempotency/idempotency/internal/store"
)

// Run processes the messages of the registered sources, with Config.Workers workers, until ctx ends. Call it in any number
// of processes. Messages of other sources stay pending, for a process that has their handler.
//
// When ctx ends, Run starts no more attempts, waits for those that are running, and returns nil. They are not cancelled, but
// Config.Timeout limits them. Handlers get the values of ctx.
//
// Run never stops because of an error. It logs each failed attempt, and errors of the inbox's own statements at most once
// a minute.
func (in *Inbox) Run(ctx context.Context) error {
	d := &dispatcher{
		in:       in,
		ctx:      idempotency.WithoutScope(ctx),
		running:  make(map[store.MessageID]bool),
		finished: make(chan finishedAttempt, in.config.Workers),
	}
	for ctx.Err() == nil {
		d.dispatch()
	}
	d.waitForAll()
	return nil
}

// RunOnce processes messages one at a time, oldest first, until none is due. That includes the messages that handlers add,
// and retries whose backoff is zero. Use it in tests and scheduled jobs.
//
// A handler's failure is recorded as in [Inbox.Run], and is not returned. RunOnce returns the first error of the inbox's own
// statements, or that of ctx once the running attempt has finished.
func (in *Inbox) RunOnce(ctx context.Context) error {
	ctx = idempotency.WithoutScope(ctx)
	for {
		due, err := in.findDue(ctx, 1)
		if err != nil || len(due) == 0 {
			return store.WithContextError(ctx, err)
		}
		oldest := slices.MinFunc(due, func(a, b dueMessage) int {
			return cmp.Or(a.RunAt.Compare(b.RunAt), strings.Compare(a.Source, b.Source))
		})
		record, err := in.attempt(ctx, oldest)
		if err != nil {
			return err
		}
		if err := record(); err != nil {
			return err
		}
	}
}

// dueMessage is a message that a poll has found.
type dueMessage struct {
	store.DueMessage

	// seen is the process's time when the poll returned.
	seen time.Time
}

// serverTime returns the current time by the database's clock. It is late by at most the duration of the poll.
func (m dueMessage) serverTime() time.Time { return m.ReadAt.Add(time.Since(m.seen)) }

// pollTimeout ends a poll whose connection no longer responds.
const pollTimeout = 30 * time.Second

// findDue returns up to limit due messages of each source that has a handler.
func (in *Inbox) findDue(ctx context.Context, limit int) ([]dueMessage, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var due []dueMessage
	for sources := range slices.Chunk(in.sources(), store.MaxDueSources) {
		rows, err := in.messages.Due(ctx, in.executor(), sources, limit)
		if err != nil {
			return nil, err
		}
		seen := time.Now()
		for _, row := range rows {
			due = append(due, dueMessage{DueMessage: row, seen: seen})
		}
	}
	return due, nil
}

// dispatcher is one call of Run. It polls whenever a worker is free and something may have changed, and starts a goroutine
// for each attempt. A poll reads no payloads, so memory depends only on the attempts that are running.
type dispatcher struct {
	in *Inbox

	// ctx ends when Run is to stop.
	ctx context.Context

	// running has the messages whose attempts have not been received from finished. Only Run's goroutine uses it.
	running  map[store.MessageID]bool
	finished chan finishedAttempt

	// failed reports that a statement has failed since the last poll began.
	failed bool

	logMu      sync.Mutex
	lastLogged time.Time
}

// finishedAttempt is what a worker sends when it is free again.
type finishedAttempt struct {
	id store.MessageID

	// err is an error of the inbox's own statements.
	err error
}

// dispatch polls once, starts what it can, and waits until another poll is worthwhile.
func (d *dispatcher) dispatch() {
	d.collectFinished()
	if d.failed {
		d.failed = false
		d.pauseAfterFailure()
		return
	}
	workers := d.in.config.Workers
	if len(d.running) == workers {
		d.release(<-d.finished)
		return
	}

	// The result may include the running messages, whose workers have yet to reserve them.
	due, err := d.in.findDue(d.ctx, workers)
	if err != nil {
		d.logFailure(err)
		d.failed = true
		return
	}
	d.in.wakeups.found(due)

	// In a random order, processes rarely compete for a message, and one source's backlog does not delay the others.
	rand.Shuffle(len(due), func(i, j int) { due[i], due[j] = due[j], due[i] }) //nolint:gosec // The order is not a secret.
	for _, message := range due {
		switch {
		case d.running[message.MessageID]:
		case len(d.running) == workers:
			return
		case d.mustRunAlone(message):
			d.waitForAll()
			d.start(message)
			d.waitForAll()
			return
		default:
			d.start(message)
		}
	}
	d.waitForWork()
}

// mustRunAlone reports whether a message has one attempt left after one that ended with its process. The cause may have been
// another message that was running, and that must not make this one a dead letter too.
func (d *dispatcher) mustRunAlone(message dueMessage) bool {
	return message.Running && message.Attempts == d.in.config.MaxAttempts-1
}

// start runs an attempt in a new goroutine, unless Run is stopping.
func (d *dispatcher) start(message dueMessage) {
	if d.ctx.Err() != nil {
		return
	}
	d.running[message.MessageID] = true
	go func() {
		err := d.work(message)
		if err != nil {
			d.logFailure(err)
		}
		d.finished <- finishedAttempt{id: message.MessageID, err: err}
	}()
}

// work runs an attempt and records its result. It waits out an outage, which would otherwise look like a crash and cost the
// message an attempt.
func (d *dispatcher) work(message dueMessage) error {
	record, err := d.in.attempt(d.ctx, message)
	if err != nil {
		return err
	}
	for {
		err := record()
		if !isOutage(err) || d.ctx.Err() != nil {
			return err
		}
		d.logFailure(err)
		d.pauseAfterFailure()
	}
}

// isOutage reports whether one of the library's own statements failed because the database cannot run it at the moment.
func isOutage(err error) bool {
	return idempotency.Transient(err) || idempotency.Decide(err) == idempotency.Pause || errors.Is(err, context.DeadlineExceeded)
}

func (d *dispatcher) release(attempt finishedAttempt) {
	delete(d.running, attempt.id)
	d.failed = d.failed || attempt.err != nil
}

func (d *dispatcher) collectFinished() {
	for len(d.finished) > 0 {
		d.release(<-d.finished)
	}
}

func (d *dispatcher) waitForAll() {
	for len(d.running) > 0 {
		d.release(<-d.finished)
	}
}

// waitForWork waits until a worker is free, this process has added a message, or it is time to poll anyway.
func (d *dispatcher) waitForWork() {
	timer := time.NewTimer(d.in.wakeups.nextPoll(d.in.config.PollInterval))
	defer timer.Stop()
	select {
	case attempt := <-d.finished:
		d.release(attempt)
	case <-d.in.wakeups.signal:
	case <-timer.C:
	case <-d.ctx.Done():
	}
}

// pauseAfterFailure keeps a failing statement from being repeated in a tight loop.
func (d *dispatcher) pauseAfterFailure() {
	const longestPause = 250 * time.Millisecond
	select {
	case <-time.After(min(d.in.config.PollInterval, longestPause)):
	case <-d.ctx.Done():
	}
}

// logFailure logs an error of the inbox's own statements, unless it has recently logged one.
func (d *dispatcher) logFailure(err error) {
	const quietPeriod = time.Minute
	if d.ctx.Err() != nil && errors.Is(store.WithContextError(d.ctx, err), context.Canceled) {
		return
	}
	d.logMu.Lock()
	defer d.logMu.Unlock()
	if time.Since(d.lastLogged) < quietPeriod {
		return
	}
	d.lastLogged = time.Now()
	d.in.db.Logger.Error(d.ctx, "%s; the workers keep trying", err.Error())
}

// wakeups lets the workers find the messages of their own process without waiting for Config.PollInterval.
//
// database/sql does not report when the application commits its own transaction. While such a transaction has a message
// that no poll has found, polls are more frequent. They slow down as it ages, because it may have been rolled back.
type wakeups struct {
	signal chan struct{}

	mu *sync.Mutex
	// expected has the time at which each such message was added.
	expected map[store.MessageID]time.Time
}

const (
	// shortestPoll is the delay of the first polls for an expected message. Later ones wait for a tenth of its age.
	shortestPoll = 5 * time.Millisecond

	// maxExpected and maxExpectedAge limit the messages that are expected. Ordinary polls find any others.
	maxExpected    = 256
	maxExpectedAge = time.Minute
)

func newWakeups() wakeups {
	return wakeups{signal: make(chan struct{}, 1), mu: &sync.Mutex{}, expected: make(map[store.MessageID]time.Time)}
}

// wake causes a poll, once a worker is free.
func (w wakeups) wake() {
	select {
	case w.signal <- struct{}{}:
	default:
	}
}

// expect causes frequent polls until one finds the message.
func (w wakeups) expect(id store.MessageID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.expected) == maxExpected {
		clear(w.expected)
	}
	w.expected[id] = time.Now()
	w.wake()
}

// found ends the expectation of the messages that a poll has returned.
func (w wakeups) found(due []dueMessage) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, message := range due {
		delete(w.expected, message.MessageID)
	}
}

// nextPoll returns the delay before the next poll, which is at most interval.
func (w wakeups) nextPoll(interval time.Duration) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	maps.DeleteFunc(w.expected, func(_ store.MessageID, added time.Time) bool { return time.Since(added) > maxExpectedAge })
	delay := interval
	for _, added := range w.expected {
		delay = min(delay, max(time.Since(added)/10, shortestPoll))
	}
	return delay
}

// activities tracks work in progress, so that others can wait for it. Beginning never blocks. The zero value is empty.
type activities struct {
	// ended maps the key of each activity to a channel that is closed when it ends.
	ended sync.Map
}

// begin registers an activity under a comparable key, and returns the function that ends it.
func (a *activities) begin(key any) (end func()) {
	ended := make(chan struct{})
	a.ended.Store(key, ended)
	return func() {
		a.ended.CompareAndDelete(key, ended)
		close(ended)
	}
}

// waitFor waits for the activity with a key, if there is one. It returns false if ctx ends first.
func (a *activities) waitFor(ctx context.Context, key any) bool {
	ended, inProgress := a.ended.Load(key)
	if !inProgress {
		return true
	}
	select {
	case <-ended.(chan struct{}):
		return true
	case <-ctx.Done():
		return false
	}
}

// waitForCurrent waits for the activities that are in progress now, or until ctx ends.
func (a *activities) waitForCurrent(ctx context.Context) {
	var keys []any
	for key := range a.ended.Range {
		keys = append(keys, key)
	}
	for _, key := range keys {
		a.waitFor(ctx, key)
	}
}
