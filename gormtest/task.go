package gormtest

import (
	"context"
	"errors"
	"fmt"
	"runtime/pprof"
	"strings"
	"time"
)

// cancelGrace is how long a task gets to return after its context is cancelled.
const cancelGrace = 2 * time.Second

// task is one call of the code under test. It has its own goroutine, because the code may call runtime.Goexit or never
// return.
type task struct {
	// label marks the task's goroutines in a profile.
	label  string
	cancel context.CancelFunc

	// done is closed when the call has ended. err may be read after that.
	done chan struct{}
	err  error
}

func startTask(ctx context.Context, label string, code func(context.Context) error) *task {
	ctx, cancel := context.WithCancel(ctx)
	t := &task{label: label, cancel: cancel, done: make(chan struct{})}
	go pprof.Do(ctx, pprof.Labels("gormtest", label), func(ctx context.Context) { t.run(ctx, code) })
	return t
}

// run sets err and closes done, however the code ends.
func (t *task) run(ctx context.Context, code func(context.Context) error) {
	t.err = fatalError("the delivery called t.FailNow or runtime.Goexit: return an error instead")
	defer func() {
		if reason := recover(); reason != nil {
			t.err = fatalError(fmt.Sprintf("panic at %s: %v", userCaller(), reason))
		}
		close(t.done)
	}()
	t.err = code(ctx)
}

// await reports whether the task has ended within the timeout.
func (t *task) await(timeout time.Duration) bool {
	select {
	case <-t.done:
		return true
	case <-time.After(timeout):
		return false
	}
}

func (t *task) hasEnded() bool {
	select {
	case <-t.done:
		return true
	default:
		return false
	}
}

// stop cancels the task's context. Code that respects its context then ends before the test does.
func (t *task) stop() {
	t.cancel()
	t.await(cancelGrace)
}

// timeoutError reports a task that did not return. It has no position if the task returned just after the timeout, or
// runs only code of libraries.
func (t *task) timeoutError(timeout time.Duration) error {
	positions := goroutinePositions(t.label)
	if len(positions) == 0 {
		positions = unlabelledPositions()
	}
	if len(positions) == 0 {
		return fatalError(fmt.Sprintf("timed out after %v outside your code: if the database is slow, pass a longer WithTimeout", timeout))
	}
	return fatalError(fmt.Sprintf("timed out after %v at %s", timeout, strings.Join(positions, ", ")))
}

// fatalError reports a task that panicked, exited its goroutine or timed out, which ends the test. Any other error is a
// rejection that the sender would retry.
type fatalError string

func (e fatalError) Error() string { return string(e) }

func isFatal(err error) bool { return errors.As(err, new(fatalError)) }
