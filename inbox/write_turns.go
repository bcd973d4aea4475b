package inbox

import (
	"context"
	"sync"
	"time"
)

// writeTurns shares SQLite's single write lock. That lock has no queue: a writer that finds it taken sleeps for up to 100 ms,
// and tries again. Workers with a backlog would always be faster.
//
// So the workers of an inbox queue here for a turn, let the waiting calls of Add go first, and regularly leave the lock
// free for long enough that every sleeping writer wakes up, in any process. A turn only provides fairness: a write without
// one is still correct.
type writeTurns struct {
	// holder has a value during a turn. It is nil for a database with row locks, where no worker waits.
	holder chan struct{}

	// adding has the calls of Add that have a transaction of their own.
	adding activities

	// The turn guards these fields. owed is the time for which the lock has yet to be left free, as of lastEnded.
	owed      time.Duration
	lastEnded time.Time
}

const (
	// writePause exceeds the longest sleep of SQLite's busy handler.
	writePause = 125 * time.Millisecond

	// workPerPause is the ratio of the time in turns to the time between them, during a backlog.
	workPerPause = 4
)

// take waits for a turn, and returns the function that ends it. That function can be called repeatedly. If ctx ends, take
// stops waiting.
func (w *writeTurns) take(ctx context.Context) (end func()) {
	if w.holder == nil {
		return func() {}
	}
	select {
	case w.holder <- struct{}{}:
	case <-ctx.Done():
		return func() {}
	}
	if w.owed >= writePause {
		sleep(ctx, writePause-time.Since(w.lastEnded))
	}
	w.adding.waitForCurrent(ctx)

	began := time.Now()
	w.owed = max(w.owed-began.Sub(w.lastEnded), 0)
	return sync.OnceFunc(func() {
		w.lastEnded = time.Now()
		w.owed = min(w.owed+w.lastEnded.Sub(began)/workPerPause, writePause)
		<-w.holder
	})
}

// sleep returns early if ctx ends.
func sleep(ctx context.Context, duration time.Duration) {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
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

func (a *activities) has(key any) bool {
	_, inProgress := a.ended.Load(key)
	return inProgress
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
